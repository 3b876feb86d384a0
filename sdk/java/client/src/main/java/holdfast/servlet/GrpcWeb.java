package holdfast.servlet;

import holdfast.Header;
import java.util.List;
import java.util.Set;
import java.util.regex.Pattern;

/** Recognises the messages of gRPC-Web. Their HTTP status is 200 also if the call has failed. */
final class GrpcWeb {
    /** A client cannot read a replay without them. */
    static final Set<String> STORED_HEADERS =
            Set.of("grpc-status", "grpc-message", "grpc-status-details-bin", "grpc-encoding");

    private static final Pattern TYPE = Pattern.compile("(?i)application/grpc-web");

    private GrpcWeb() {}

    static boolean isCall(List<Header> headers) {
        return TYPE.matcher(Header.first(headers, "content-type").orElse("")).lookingAt();
    }
}
