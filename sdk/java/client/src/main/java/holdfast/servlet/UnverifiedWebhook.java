package holdfast.servlet;

import java.util.List;

/** The id of an event whose signature the application verifies. */
final class UnverifiedWebhook extends KeySource {
    private final String receiver;
    private final String header;
    private final BodyKey members;

    /** Either the header or the members are null. */
    UnverifiedWebhook(String receiver, String header, List<String> members) {
        if (receiver.isEmpty()) {
            throw new IllegalArgumentException("the receiver has no name: write one such as billing");
        }
        this.receiver = receiver;
        this.header = header;
        this.members = members == null ? null : new BodyKey(receiver, members);
    }

    boolean hasIdIn(String name) {
        return name.equalsIgnoreCase(header);
    }

    @Override
    SentKey read(Head head, byte[] body, int maxBytes) throws Refusal {
        return members == null ? SentKey.ofDelivery(receiver, head.single(header)) : members.read(head, body, maxBytes);
    }

    @Override
    String place() {
        return members == null ? "the header " + header : members.place();
    }

    @Override
    boolean hasKeyHeader(Head head) {
        return header != null && !head.values(header).isEmpty();
    }
}
