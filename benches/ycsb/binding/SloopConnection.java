import java.io.BufferedInputStream;
import java.io.BufferedOutputStream;
import java.io.DataInputStream;
import java.io.IOException;
import java.io.OutputStream;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.nio.charset.StandardCharsets;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicLong;

/** A connection to one core of a node, which all threads share (docs/reference/protocol.md, sections 1 and 2). */
final class SloopConnection {
    static final int ANY_CORE = 0xffff;
    private static final int HEADER_BYTES = 12;
    private static final int BUFFER_BYTES = 1 << 16;

    private final DataInputStream input;
    private final OutputStream output;
    private final AtomicLong lastId = new AtomicLong();
    private final BlockingQueue<byte[]> unsent = new LinkedBlockingQueue<>();
    private final Map<Long, CompletableFuture<ByteBuffer>> unanswered = new ConcurrentHashMap<>();

    SloopConnection(InetSocketAddress address, int core) throws IOException {
        Socket socket = new Socket(address.getAddress(), address.getPort());
        socket.setTcpNoDelay(true);
        input = new DataInputStream(new BufferedInputStream(socket.getInputStream(), BUFFER_BYTES));
        output = new BufferedOutputStream(socket.getOutputStream(), BUFFER_BYTES);

        // Version 1, no features, a client, no token.
        ByteBuffer handshake = allocate(23).put("SLOP".getBytes(StandardCharsets.US_ASCII)).putShort((short) 17);
        handshake.putShort((short) 1).putShort((short) 1).putLong(0).put((byte) 0).putShort((short) core);
        output.write(handshake.putShort((short) 0).array());
        output.flush();
        if (read(read(6).getShort(4)).get() != 0) {
            throw new IOException(address + " rejected the handshake");
        }
        startThread(address, this::sendRequests);
        startThread(address, this::receiveResponses);
    }

    static ByteBuffer allocate(int bytes) {
        return ByteBuffer.allocate(bytes).order(ByteOrder.LITTLE_ENDIAN);
    }

    /** Returns a frame to which the caller has to append a body of exactly this size. */
    static ByteBuffer frame(int kind, int bodyBytes) {
        return allocate(HEADER_BYTES + 1 + bodyBytes).position(HEADER_BYTES).put((byte) kind);
    }

    /** Sends a frame, and returns the response, positioned at its kind. */
    ByteBuffer call(ByteBuffer frame, long timeoutMillis) throws IOException {
        long id = lastId.incrementAndGet();
        CompletableFuture<ByteBuffer> response = new CompletableFuture<>();
        unanswered.put(id, response);
        unsent.add(frame.putInt(0, frame.capacity() - 4).putLong(4, id).array());
        try {
            return response.get(timeoutMillis, TimeUnit.MILLISECONDS);
        } catch (InterruptedException | ExecutionException | TimeoutException error) {
            throw new IOException("no response within " + timeoutMillis + " ms", error);
        }
    }

    /** Writes all waiting requests with one system call, as the Rust client and Cassandra's driver do. */
    private Void sendRequests() throws IOException, InterruptedException {
        while (true) {
            for (byte[] frame = unsent.take(); frame != null; frame = unsent.poll()) {
                output.write(frame);
            }
            output.flush();
        }
    }

    private Void receiveResponses() throws IOException {
        while (true) {
            ByteBuffer frame = read(Integer.reverseBytes(input.readInt()));
            unanswered.remove(frame.getLong()).complete(frame);
        }
    }

    private ByteBuffer read(int bytes) throws IOException {
        ByteBuffer buffer = allocate(bytes);
        input.readFully(buffer.array());
        return buffer;
    }

    /** Runs a loop in the background. A lost connection invalidates the measurement, so it ends the process. */
    private static void startThread(InetSocketAddress address, Callable<Void> loop) {
        Thread thread = new Thread(() -> {
            try {
                loop.call();
            } catch (Exception error) {
                System.err.println("The connection to " + address + " failed: " + error);
                System.exit(1);
            }
        });
        thread.setDaemon(true);
        thread.start();
    }
}
