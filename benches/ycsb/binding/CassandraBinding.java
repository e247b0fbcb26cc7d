import com.datastax.oss.driver.api.core.CqlSession;
import com.datastax.oss.driver.api.core.config.DefaultDriverOption;
import com.datastax.oss.driver.api.core.config.DriverConfigLoader;
import com.datastax.oss.driver.api.core.cql.BoundStatement;
import com.datastax.oss.driver.api.core.cql.PreparedStatement;
import com.datastax.oss.driver.api.core.cql.ResultSet;
import com.datastax.oss.driver.api.core.cql.Row;
import com.datastax.oss.driver.api.core.metadata.Node;
import com.datastax.oss.protocol.internal.util.Bytes;
import java.net.InetSocketAddress;
import java.nio.ByteBuffer;
import java.time.Duration;

/** Uses Cassandra's official driver, with its token-aware routing, prepared statements and QUORUM. */
public class CassandraBinding extends KeyValueBinding {
    // All threads share one session, as the driver's manual recommends.
    private static CqlSession session;
    private static PreparedStatement select;
    private static PreparedStatement insert;
    /** The node that receives all requests, or null to let the driver choose. */
    private static Node coordinator;

    @Override
    public void init() {
        synchronized (CassandraBinding.class) {
            if (session == null) {
                connect();
            }
        }
    }

    private void connect() {
        InetSocketAddress seed = new InetSocketAddress("127.0.0.1", port());
        DriverConfigLoader config = DriverConfigLoader.programmaticBuilder()
                .withString(DefaultDriverOption.REQUEST_CONSISTENCY, "QUORUM")
                .withDuration(DefaultDriverOption.REQUEST_TIMEOUT, Duration.ofSeconds(30))
                .build();
        session = CqlSession.builder()
                .addContactPoint(seed)
                .withLocalDatacenter("datacenter1")
                .withConfigLoader(config)
                .build();
        session.execute("CREATE KEYSPACE IF NOT EXISTS ycsb"
                + " WITH replication = {'class': 'NetworkTopologyStrategy', 'datacenter1': 3}");
        // Small chunks make point reads cheaper than the default of 16 KiB.
        session.execute("CREATE TABLE IF NOT EXISTS ycsb.records (key text PRIMARY KEY, value blob)"
                + " WITH compaction = {'class': 'UnifiedCompactionStrategy'}"
                + " AND compression = {'class': 'LZ4Compressor', 'chunk_length_in_kb': 4}");
        String policy = getProperties().getProperty("cassandra.speculative_retry");
        session.execute("ALTER TABLE ycsb.records WITH speculative_retry = '" + policy + "'");
        select = session.prepare("SELECT value FROM ycsb.records WHERE key = ?");
        insert = session.prepare("INSERT INTO ycsb.records (key, value) VALUES (?, ?)");
        coordinator = isRouting() ? null : session.getMetadata().findNode(seed).orElseThrow();
    }

    @Override
    byte[] get(String key) {
        Row row = execute(select.bind(key)).one();
        return row == null ? null : Bytes.getArray(row.getByteBuffer(0));
    }

    @Override
    void put(String key, byte[] value) {
        execute(insert.bind(key, ByteBuffer.wrap(value)));
    }

    private static ResultSet execute(BoundStatement statement) {
        return session.execute(coordinator == null ? statement : statement.setNode(coordinator));
    }
}
