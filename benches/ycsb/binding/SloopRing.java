import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.nio.ByteBuffer;

/** Finds the first replica of a key, and the core that serves it (docs/reference/protocol.md, section 8). */
final class SloopRing {
    private static final int RING = 0x09;

    /** The connection for each partition. */
    private final SloopConnection[] routes;

    /** Connects to every core of the seed's cluster. Unless {@code isRouting}, only the seed receives requests. */
    SloopRing(InetSocketAddress seed, boolean isRouting) throws IOException {
        SloopConnection control = new SloopConnection(seed, SloopConnection.ANY_CORE);
        ByteBuffer ring = control.call(SloopConnection.frame(RING, 16), 5000);
        skip(ring, 1 + 8 + 8); // kind, number, hash
        routes = new SloopConnection[ring.getShort()];
        int replicas = ring.get();
        Node[] nodes = new Node[ring.getInt()];
        Node seedNode = null;
        for (int i = 0; i < nodes.length; i++) {
            nodes[i] = new Node(ring);
            if (nodes[i].address.equals(seed)) {
                seedNode = nodes[i];
            }
        }
        skip(ring, 1 + 4); // flags, length of the list
        for (int partition = 0; partition < routes.length; partition++) {
            Node first = nodes[ring.getShort()];
            skip(ring, 2 * (replicas - 1));
            routes[partition] = (isRouting ? first : seedNode).connectionFor(partition);
        }
    }

    /** Returns the connection for a key without a hash tag. */
    SloopConnection route(byte[] key) {
        return routes[(int) (seahash(key) >>> (64 - Integer.numberOfTrailingZeros(routes.length)))];
    }

    static void skip(ByteBuffer buffer, int bytes) {
        buffer.position(buffer.position() + bytes);
    }

    private static long seahash(byte[] data) {
        long a = 0x16f11fe89b0d677cL;
        long b = 0xb480a793d8e6c86cL;
        long c = 0x6fe2e5aaf078ebc9L;
        long d = 0x14f994a4c5259381L;
        for (int start = 0; start < data.length; start += 8) {
            long word = 0;
            for (int i = Math.min(start + 8, data.length) - 1; i >= start; i--) {
                word = word << 8 | (data[i] & 0xff);
            }
            long next = diffuse(a ^ word);
            a = b;
            b = c;
            c = d;
            d = next;
        }
        return diffuse(a ^ b ^ c ^ d ^ data.length);
    }

    private static long diffuse(long x) {
        x *= 0x6eed0e9da4d94a4fL;
        x ^= (x >>> 32) >>> (x >>> 60);
        return x * 0x6eed0e9da4d94a4fL;
    }

    private static final class Node {
        final InetSocketAddress address;
        private final SloopConnection[] cores;
        private final long salt;

        /** Decodes a node of the ring, and connects to each of its cores. */
        Node(ByteBuffer ring) throws IOException {
            skip(ring, 8); // ID
            skip(ring, ring.getShort()); // name
            byte[] ip = new byte[ring.get() == 4 ? 4 : 16];
            ring.get(ip);
            address = new InetSocketAddress(InetAddress.getByAddress(ip), Short.toUnsignedInt(ring.getShort()));
            cores = new SloopConnection[ring.getShort()];
            salt = ring.getLong();
            skip(ring, 1); // flags
            for (int core = 0; core < cores.length; core++) {
                cores[core] = new SloopConnection(address, core);
            }
        }

        SloopConnection connectionFor(int partition) {
            int block = partition / 16;
            long shuffle = seahash(SloopConnection.allocate(10).putLong(salt).putShort((short) block).array());
            int slot = (int) ((partition * (shuffle | 1) + (shuffle >>> 8)) & 15);
            return cores[(block * 16 + (slot ^ (slot >> 2))) % cores.length];
        }
    }
}
