import java.io.IOException;
import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.Vector;
import java.util.concurrent.atomic.AtomicBoolean;
import site.ycsb.ByteArrayByteIterator;
import site.ycsb.ByteIterator;
import site.ycsb.DB;
import site.ycsb.Status;

/**
 * Maps YCSB's records, which must have a single field, to the values of a key-value store. YCSB creates one instance
 * per thread.
 *
 * <p>Both bindings connect to {@code port} on 127.0.0.1. With {@code routing=false}, they send all requests to that
 * node instead of a replica of the key.
 */
public abstract class KeyValueBinding extends DB {
    private static final String FIELD = "field0";
    private static final AtomicBoolean HAS_FAILED = new AtomicBoolean();

    /** Returns the value of a key, or null if it has none. */
    abstract byte[] get(String key) throws IOException;

    abstract void put(String key, byte[] value) throws IOException;

    int port() {
        return Integer.parseInt(getProperties().getProperty("port"));
    }

    boolean isRouting() {
        return Boolean.parseBoolean(getProperties().getProperty("routing", "true"));
    }

    @Override
    public Status read(String table, String key, Set<String> fields, Map<String, ByteIterator> result) {
        try {
            byte[] value = get(key);
            if (value == null) {
                return Status.NOT_FOUND;
            }
            result.put(FIELD, new ByteArrayByteIterator(value));
            return Status.OK;
        } catch (IOException | RuntimeException error) {
            return failure(error);
        }
    }

    @Override
    public Status insert(String table, String key, Map<String, ByteIterator> values) {
        try {
            put(key, values.get(FIELD).toArray());
            return Status.OK;
        } catch (IOException | RuntimeException error) {
            return failure(error);
        }
    }

    @Override
    public Status update(String table, String key, Map<String, ByteIterator> values) {
        return insert(table, key, values);
    }

    @Override
    public Status scan(
            String table, String key, int count, Set<String> fields, Vector<HashMap<String, ByteIterator>> result) {
        return Status.NOT_IMPLEMENTED;
    }

    @Override
    public Status delete(String table, String key) {
        return Status.NOT_IMPLEMENTED;
    }

    private static Status failure(Exception error) {
        if (!HAS_FAILED.getAndSet(true)) {
            System.err.println("The first failure: " + error);
        }
        return Status.ERROR;
    }
}
