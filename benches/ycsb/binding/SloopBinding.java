import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.security.SecureRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import site.ycsb.DBException;

/**
 * Sends the requests that the Rust client sends by default: the cluster's quorums, a deadline, the send time, and an
 * operation ID with every write (docs/reference/protocol.md, sections 3 and 4). Like that client, it routes to the
 * key's first replica and backs off if a node is overloaded. Unlike it, it neither hedges nor fails over.
 */
public class SloopBinding extends KeyValueBinding {
    private static final int GET = 0x01;
    private static final int PUT = 0x02;
    private static final int ERROR = 0xff;
    private static final int OVERLOADED = 100;
    private static final byte DEFAULT_QUORUM = 0;
    private static final byte SEND_TIME = 64;
    private static final byte BLIND = 0;
    private static final int OPTIONS_BYTES = 12;
    private static final int REPORT_BYTES = 9;
    private static final int DOT_BYTES = 16;
    private static final int DEADLINE_MS = 5000;
    private static final int MIN_BACKOFF_MS = 10;

    private static final String OPERATION_PREFIX = String.format("%016x-", new SecureRandom().nextLong());
    private static final AtomicLong OPERATIONS = new AtomicLong();
    private static SloopRing ring;

    @Override
    public void init() throws DBException {
        synchronized (SloopBinding.class) {
            try {
                if (ring == null) {
                    ring = new SloopRing(new InetSocketAddress("127.0.0.1", port()), isRouting());
                }
            } catch (IOException error) {
                throw new DBException(error);
            }
        }
    }

    /** Returns the sibling that was written last. */
    @Override
    byte[] get(String key) throws IOException {
        ByteBuffer response = execute(GET, key, new byte[0]);
        SloopRing.skip(response, REPORT_BYTES);
        SloopRing.skip(response, response.getInt()); // context
        byte[] latest = null;
        long latestWrittenAt = 0;
        for (int siblings = response.getInt(); siblings > 0; siblings--) {
            SloopRing.skip(response, DOT_BYTES);
            long writtenAt = response.getLong();
            SloopRing.skip(response, 8); // expiry
            byte[] value = new byte[response.getInt()];
            response.get(value);
            if (writtenAt >= latestWrittenAt) {
                latest = value;
                latestWrittenAt = writtenAt;
            }
        }
        return latest;
    }

    @Override
    void put(String key, byte[] value) throws IOException {
        String operation = OPERATION_PREFIX + Long.toHexString(OPERATIONS.getAndIncrement());
        byte[] id = operation.getBytes(StandardCharsets.UTF_8);
        ByteBuffer rest = SloopConnection.allocate(1 + 2 + id.length + 4 + value.length);
        rest.put(BLIND).putShort((short) id.length).put(id).putInt(value.length).put(value);
        execute(PUT, key, rest.array());
    }

    /** Sends a request that consists of the key, the options and {@code rest}, and returns the response's body. */
    private static ByteBuffer execute(int kind, String key, byte[] rest) throws IOException {
        byte[] keyBytes = key.getBytes(StandardCharsets.UTF_8);
        long deadline = nowMillis() + DEADLINE_MS;
        for (long now = nowMillis(); now < deadline; now = nowMillis()) {
            ByteBuffer request = SloopConnection.frame(kind, 2 + keyBytes.length + OPTIONS_BYTES + rest.length);
            request.putShort((short) keyBytes.length).put(keyBytes).put(DEFAULT_QUORUM).put(SEND_TIME);
            request.putInt((int) (deadline - now) * 9 / 10).putInt((int) now).putShort((short) 0).put(rest);
            ByteBuffer response = ring.route(keyBytes).call(request, deadline - now);
            if (Byte.toUnsignedInt(response.get()) != ERROR) {
                return response;
            }
            int code = response.getShort();
            long retryAfterMillis = response.getLong();
            if (code != OVERLOADED) {
                SloopRing.skip(response, 8); // second
                byte[] text = new byte[response.getShort()];
                response.get(text);
                throw new IOException("error " + code + ": " + new String(text, StandardCharsets.UTF_8));
            }
            LockSupport.parkNanos(TimeUnit.MILLISECONDS.toNanos(Math.max(MIN_BACKOFF_MS, retryAfterMillis)));
        }
        throw new IOException("the node was overloaded for " + DEADLINE_MS + " ms");
    }

    private static long nowMillis() {
        return TimeUnit.NANOSECONDS.toMillis(System.nanoTime());
    }
}
