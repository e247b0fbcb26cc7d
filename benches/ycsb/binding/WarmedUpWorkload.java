import java.util.Collections;
import java.util.Properties;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.Phaser;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import site.ycsb.Client;
import site.ycsb.DB;
import site.ycsb.DBException;
import site.ycsb.WorkloadException;
import site.ycsb.workloads.CoreWorkload;

/**
 * YCSB's core workload, which first connects and runs for {@code warmup.seconds} without being measured. YCSB's figures
 * would otherwise include the seconds that Cassandra's driver takes to connect and to be compiled.
 */
public class WarmedUpWorkload extends CoreWorkload {
    private Phaser start;

    @Override
    public void init(Properties properties) throws WorkloadException {
        super.init(properties);
        int threads = Integer.parseInt(properties.getProperty(Client.THREAD_COUNT_PROPERTY));
        start = new Phaser(threads);
        try {
            warmUp(properties, threads);
            System.gc();
            // compare.py reads the servers' CPU time when it sees this line.
            System.err.println("The warm-up has finished");
            Thread.sleep(100);
        } catch (ReflectiveOperationException | DBException | InterruptedException | ExecutionException error) {
            throw new WorkloadException(error);
        }
    }

    /** Waits for all other threads, whose creation would otherwise delay the first operations. */
    @Override
    public Object initThread(Properties properties, int thread, int threads) throws WorkloadException {
        start.arriveAndAwaitAdvance();
        return super.initThread(properties, thread, threads);
    }

    private void warmUp(Properties properties, int threads)
            throws ReflectiveOperationException, DBException, InterruptedException, ExecutionException {
        // YCSB measures in a wrapper around the binding, which this instance does not have.
        DB db = (DB) Class.forName(properties.getProperty(Client.DB_PROPERTY)).getConstructor().newInstance();
        db.setProperties(properties);
        db.init();

        int target = Integer.parseInt(properties.getProperty(Client.TARGET_PROPERTY, "0"));
        long interval = target == 0 ? 0 : TimeUnit.SECONDS.toNanos(threads) / target;
        long seconds = Long.parseLong(properties.getProperty("warmup.seconds", "0"));
        long end = System.nanoTime() + TimeUnit.SECONDS.toNanos(seconds);
        Callable<Void> client = () -> {
            long due = System.nanoTime() + ThreadLocalRandom.current().nextLong(interval + 1);
            while (System.nanoTime() < end) {
                TimeUnit.NANOSECONDS.sleep(due - System.nanoTime());
                doTransaction(db, null);
                due += interval;
            }
            return null;
        };
        ExecutorService pool = Executors.newFixedThreadPool(threads);
        for (Future<Void> finished : pool.invokeAll(Collections.nCopies(threads, client))) {
            finished.get();
        }
        pool.shutdown();
    }
}
