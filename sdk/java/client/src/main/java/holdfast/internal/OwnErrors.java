package holdfast.internal;

import java.io.IOException;
import java.net.BindException;
import java.net.DatagramSocket;
import java.net.InetSocketAddress;
import java.nio.channels.SocketChannel;
import java.util.regex.Pattern;

/**
 * Recognises a failure to connect that is due to this process or its machine, and so says nothing about the store. Java
 * has no error numbers, and the system may translate its messages. So the step that failed decides, where it can.
 */
final class OwnErrors {
    private static final Pattern SHORTAGE =
            Pattern.compile("Too many open files|No buffer space|Cannot allocate memory|Out of memory");

    /** Marks such a failure. */
    static final class Shortage extends IOException {
        private static final long serialVersionUID = 1;

        Shortage(Throwable cause) {
            super("this process lacks files, ports or memory: " + cause.getMessage(), cause);
        }
    }

    private OwnErrors() {}

    static boolean isOwn(IOException error) {
        return error instanceof Shortage
                || error.getCause() instanceof Shortage
                || SHORTAGE.matcher(error.toString()).find();
    }

    /** No node takes part in this, so every failure is one of this process. */
    static SocketChannel openSocket() throws Shortage {
        try {
            return SocketChannel.open();
        } catch (IOException e) {
            throw new Shortage(e);
        }
    }

    static boolean canOpenSocket() {
        try (var channel = openSocket()) {
            return true;
        } catch (IOException e) {
            return false;
        }
    }

    /** No port is free, unless this machine has no address from which to reach the node, as without IPv6. */
    static IOException ofBind(BindException error, InetSocketAddress node) {
        // This sends nothing, and UDP has ports of its own.
        try (var socket = new DatagramSocket()) {
            socket.connect(node);
            return new Shortage(error);
        } catch (IOException e) {
            return e instanceof BindException ? error : new Shortage(error);
        }
    }
}
