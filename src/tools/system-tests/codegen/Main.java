import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.Callable;
import org.openapitools.client.ApiClient;
import org.openapitools.client.ApiException;
import org.openapitools.client.api.ClusterApi;
import org.openapitools.client.api.KeysApi;
import org.openapitools.client.api.NodeApi;
import org.openapitools.client.model.*;

/** Uses a generated Java client. The arguments are a node's URL and a key prefix. */
final class Main {
    private static final WriteRequest HI = new WriteRequest().valueBase64("aGk=");

    private final ApiClient client;
    private final KeysApi keys;
    private final String prefix;

    private Main(ApiClient client, String prefix) {
        this.client = client;
        this.keys = new KeysApi(client);
        this.prefix = prefix;
    }

    public static void main(String[] args) throws Exception {
        Main main = new Main(Connection.open(args[0], System.getenv("SLOOP_TOKEN")), args[1]);
        main.values();
        main.fields();
        main.conditions();
        main.manyKeys();
        main.administration();
    }

    private static void equal(Object actual, Object expected) {
        if (!Objects.equals(actual, expected)) {
            throw new AssertionError("expected " + expected + ", but got " + actual);
        }
    }

    private static void fails(int status, String text, Callable<?> request) throws Exception {
        try {
            throw new AssertionError("expected " + status + ", but got " + request.call());
        } catch (ApiException error) {
            if (error.getCode() != status || !error.getResponseBody().contains(text)) {
                throw error;
            }
        }
    }

    private GetResponse get(String key, String quorum) throws ApiException {
        return keys.get(key, quorum, null, null, null, null, null, null, null, null);
    }

    private WriteResponse put(String key, WriteRequest body, String ifNoneMatch, String ttl) throws ApiException {
        return keys.put(
            key, body, null, null, null, null, null, null, null, null, null, null, null, ifNoneMatch, ttl, null);
    }

    private WriteResponse patch(String key, PatchRequest body, String ttl) throws ApiException {
        return keys.patch(key, null, null, null, null, null, null, null, null, null, null, null, ttl, null, body);
    }

    private WriteResponse delete(String key, DeleteRequest body, String ifMatch) throws ApiException {
        return keys.delete(key, null, null, null, null, null, null, null, null, null, ifMatch, body);
    }

    private void values() throws Exception {
        String key = prefix + "value";
        WriteResponse written = put(key, HI, null, "1h");
        GetResponse read = get(key, "3");
        equal(read.getValueBase64(), "aGk=");
        equal(read.getLevel().getQuorum(), 3);
        equal(read.getSiblings().get(0).getExpiresAtMillis(), written.getLwwMillis() + 3_600_000);

        put(key, new WriteRequest().valueBase64("AP8=").context("none"), null, null);
        equal(get(key, null).getSiblings().size(), 2);
        delete(key, new DeleteRequest().context(read.getContext()), null);
        equal(get(key, null).getValueBase64(), "AP8=");
        delete(key, null, null);
        fails(404, "\"found\":false", () -> get(key, null));
        fails(400, "\"asked\":9", () -> get(key, "9"));
    }

    private void fields() throws ApiException {
        String key = prefix + "cart";
        patch(key, new PatchRequest().putSetItem("apples", "2").putAddItem("n", 1L << 40), null);
        WriteResponse renewed = patch(key, null, "1h");
        GetResponse cart = get(key, null);
        equal(cart.getFields(), Map.of("apples", "2"));
        equal(cart.getCounters(), Map.of("n", 1L << 40));
        equal(cart.getFieldsExpireAtMillis(), renewed.getExpiresAtMillis());
    }

    private void conditions() throws Exception {
        String key = "=" + prefix + "lock";
        long revision = put(key, HI, "*", null).getRevision();
        fails(412, "\"revision\":" + revision, () -> put(key, HI, "*", null));
        fails(412, "\"revision\":" + revision, () -> delete(key, null, "\"1\""));
        delete(key, null, "\"" + revision + "\"");
        for (int i = 0; i < 2; i++) {
            equal(keys.edit(key, -1L << 40, null, null, "once", null, null, null, null).getSum(), -1L << 40);
        }
    }

    private void manyKeys() throws ApiException {
        String under = prefix + "many/";
        String cursor = keys.changes(under, "now", null, null, null).getCursor();
        List<String> names = List.of(under + "a", under + "b");
        for (String name : names) {
            put(name, HI, null, null);
        }

        List<String> listed = new ArrayList<>();
        String next = null;
        do {
            ListResponse page = keys.callList(under, 1, next, "2", null, null, null, null, null, null);
            page.getKeys().forEach(key -> listed.add(key.getKey()));
            next = page.getNext();
        } while (next != null);
        equal(listed.stream().sorted().toList(), names);
        Set<String> changed = new TreeSet<>();
        boolean caughtUp = false;
        for (String step = "start"; !caughtUp; step = "continue") {
            ChangesResponse page = keys.changes(under, cursor, step, null, null);
            page.getKeys().forEach(key -> changed.add(key.getKey()));
            cursor = page.getCursor();
            caughtUp = page.getCaughtUp();
        }
        equal(changed, Set.copyOf(names));

        BatchGetRequest batch = new BatchGetRequest()
            .addKeysItem(new BatchKey(names.get(0)))
            .addKeysItem(new BatchKey(new KeyObject().keyBase64("/w==")));
        List<BatchResult> results = keys.batchGet(batch, null, null, null, null, null, null).getResults();
        equal(results.get(0).getValueBase64(), "aGk=");
        equal(results.get(1).getFound(), false);
        equal(keys.batchGet(batch, "9", null, null, null, null, null).getResults().get(0).getStatus(), 400L);
    }

    /** Checks that the responses can be decoded. */
    private void administration() throws ApiException {
        ClusterApi cluster = new ClusterApi(client);
        NodeApi node = new NodeApi(client);
        String key = prefix + "cart";
        equal(cluster.cluster().getLayout().getR().getInteger(), 2);
        ReplicasRequest local = new ReplicasRequest().replicas(3).readQuorum(new Quorum(LocalQuorum.LOCAL));
        equal(cluster.replicas(local).getReadQuorum().getLocalQuorum(), LocalQuorum.LOCAL);
        cluster.weight(new WeightRequest().node("n1").weight(2));
        cluster.clear(null);
        cluster.scrub(null);
        cluster.overview(null);
        cluster.nodeStats(0L);
        cluster.layout();
        cluster.transfers();
        cluster.repairs();
        cluster.hotspots();
        cluster.nodeConnections();
        cluster.ring(key);
        cluster.copies(key);
        keys.siblings(key, null);
        node.info();
        node.live();
        node.metrics();
        node.merkleSnapshot(0L, 1L << 40, null);
    }
}
