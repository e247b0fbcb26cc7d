//! The configuration of a run: sizes, times and fault rates, all drawn from the seed.

use std::time::Duration;

use sloop_replication::causality::ContextKey;
use sloop_replication::codec::auth::Secret;
use sloop_replication::ids::{ClusterVersion, LogId};
use sloop_replication::limits::DEFAULT_HINT_BYTES;
use sloop_replication::ring::ReplicationConfig;
use sloop_store::EngineConfig;
use sloop_store::wal::log::WalConfig;
use sloop_wire::ring::Ring;
use sloop_wire::types::ClusterId;

use crate::event::NodeIndex;
use crate::regions::{LARGE_VALUE_BYTES, Regions};
use crate::rng::SimRng;

/// Maximum clock drift in parts per million: twenty times the rate at which the kernel slews a clock.
pub(super) const MAX_DRIFT_PPM: i64 = 10_000;

/// Which kinds of faults a run has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// All kinds of faults, as the seed decides.
    Default,
    /// Like the default, with five nodes and N = 3.
    Five,
    /// Like the default, with twelve nodes, so that only some of them hold each partition, and with many deletes.
    Twelve,
    /// No faults.
    Calm,
    /// Network faults only.
    Network,
    /// Disk faults only.
    Disks,
    /// Crashes, pauses, restarts and clock faults only.
    Processes,
    /// The layout changes all the time, with few other faults.
    Changes,
    /// Many deletes, whose tombstones are garbage-collected soon.
    Deletes,
    /// All kinds of faults in a run of only a few requests.
    Small,
    /// Like the default, with the nodes in two or three regions.
    Regions,
    /// All kinds of faults in a cluster of 100 nodes in three zones.
    Large,
    /// Only linearizable keys, in short runs that are dense in all kinds of faults.
    Linearizable,
    /// Crashes, pauses and partial partitions that keep moving, and often leave a bare quorum.
    Outages,
    /// Nodes with a slow disk, network or CPU, which requests must avoid.
    Slow,
    /// A layout change during a fault that lasts: dead nodes, a cut link or a slow disk.
    Lasting,
    /// Like the default, but most writes are patches of a few keys.
    Fields,
    /// Adds that clients repeat over HTTP, with one faulty node and then with all kinds of faults.
    Claims,
}

impl Scenario {
    /// All scenarios, in the order of the documentation.
    pub const ALL: &[Scenario] = {
        use Scenario::{
            Calm, Changes, Claims, Default, Deletes, Disks, Fields, Five, Large, Lasting, Linearizable, Network,
            Outages, Processes, Regions, Slow, Small, Twelve,
        };
        &[
            Default,
            Five,
            Twelve,
            Calm,
            Network,
            Disks,
            Processes,
            Changes,
            Deletes,
            Small,
            Regions,
            Large,
            Linearizable,
            Outages,
            Slow,
            Lasting,
            Fields,
            Claims,
        ]
    };

    /// Returns the name of the scenario on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Scenario::Default => "default",
            Scenario::Five => "five",
            Scenario::Twelve => "twelve",
            Scenario::Calm => "calm",
            Scenario::Network => "network",
            Scenario::Disks => "disks",
            Scenario::Processes => "processes",
            Scenario::Changes => "changes",
            Scenario::Deletes => "deletes",
            Scenario::Small => "small",
            Scenario::Regions => "regions",
            Scenario::Large => "large",
            Scenario::Linearizable => "linearizable",
            Scenario::Outages => "outages",
            Scenario::Slow => "slow",
            Scenario::Lasting => "lasting",
            Scenario::Fields => "fields",
            Scenario::Claims => "claims",
        }
    }
}

/// Size limits of a shard's store, as in [`EngineConfig`] and [`WalConfig`]. They are small, so that even a short run
/// flushes, evicts and recycles segments.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreSizes {
    pub max_memtable_bytes: u64,
    pub max_queue_bytes: u64,
    pub cache_bytes: u64,
    pub flush_bytes: u64,
    pub flush_age: Duration,
    pub max_log_bytes: u64,
    pub max_write_bytes: usize,
    pub segment_bytes_min: u64,
    pub max_segment_bytes: u64,
    pub dedup_capacity: u32,
}

/// A capacity of the deduplication table that exceeds what any run needs.
pub(crate) const AMPLE_DEDUP_CAPACITY: u32 = 65_536;

/// Size from which the store keeps a key's values apart from its head. About half of the keys in a run reach it.
pub(crate) const MIN_LARGE_SET_BYTES: usize = 112;

impl StoreSizes {
    /// Makes room for values of up to a megabyte.
    pub(crate) fn for_large_values(self) -> StoreSizes {
        StoreSizes {
            max_memtable_bytes: 64 << 20,
            max_queue_bytes: 16 << 20,
            max_log_bytes: 16 << 20,
            max_segment_bytes: 4 << 20,
            ..self
        }
    }

    pub(crate) fn engine_config(self, id: LogId, ring: Ring, seed: u64) -> EngineConfig {
        let retry_delay = Duration::from_millis(50);
        EngineConfig {
            max_memtable_bytes: self.max_memtable_bytes,
            max_queue_bytes: self.max_queue_bytes,
            cache_bytes: self.cache_bytes,
            flush_bytes: self.flush_bytes,
            flush_age: self.flush_age,
            max_log_bytes: self.max_log_bytes,
            min_large_set_bytes: MIN_LARGE_SET_BYTES,
            dedup_capacity: self.dedup_capacity,
            retry_delay,
            ring,
            seed,
            log: WalConfig {
                id,
                max_write_bytes: self.max_write_bytes,
                min_segment_bytes: self.segment_bytes_min,
                max_segment_bytes: self.max_segment_bytes,
                retry_delay,
            },
        }
    }
}

/// Relative weights of the kinds of faults.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FaultMix {
    /// Crashes, power losses, pauses, restarts.
    pub processes: u64,
    /// Partitions, slow and congested links, and lost messages.
    pub network: u64,
    /// Slow, full and failing disks.
    pub disks: u64,
    /// Lost disks, flipped bits and removed nodes.
    pub losses: u64,
    /// Starts from a recent image, which only linearizable keys survive without a stale read.
    pub rollbacks: u64,
    /// Clocks that jump or drift.
    pub clocks: u64,
    /// Layout changes by an operator.
    pub members: u64,
}

/// The configuration of one run.
#[derive(Clone, Debug)]
pub(crate) struct RunConfig {
    pub cluster: ClusterId,
    pub context_key: ContextKey,
    pub secret: Secret,
    pub partitions: u16,
    pub replication: ReplicationConfig,
    /// Nodes that form the cluster.
    pub nodes: usize,
    /// Nodes that may join later.
    pub spares: usize,
    /// Maximum number of cores per node.
    pub cores: u16,
    /// Whether each node maps partitions to cores in its own way, like those that version 0.1.0 has created.
    pub has_own_salts: bool,
    /// Whether joining nodes are added to the layout without a commit.
    pub auto_join: bool,
    /// Minimum one-way network latency. The maximum is twice as long.
    pub network_latency: Duration,
    /// The regions, or `None` if all nodes are on one site.
    pub regions: Option<Regions>,
    /// Minimum fsync latency. The maximum is twice as long.
    pub fsync_latency: Duration,
    /// Maximum latency of a read from the LSM tree.
    pub read_latency: Duration,
    pub store: StoreSizes,
    pub background_rate: u64,
    pub anti_entropy_interval: Duration,
    /// The newest cluster version that the nodes support at first.
    pub version: ClusterVersion,
    pub keeps_hints: bool,
    /// Memory for the hints of each shard, in bytes.
    pub max_hints_bytes: usize,
    pub tombstone_grace: Duration,
    /// How long the nodes keep changes. With `None`, they keep no log, and the run has no consumer.
    pub change_retention: Option<Duration>,
    pub clients: usize,
    /// Maximum think time of a client between requests.
    pub think_time: Duration,
    pub keys: u64,
    /// Total number of client requests in one round of faults.
    pub calls: u64,
    /// Number of rounds of faults. The cluster must become quiescent after each.
    pub rounds: u64,
    /// How often the faults move in a run that has [outages](crate::outages) in place of rounds.
    pub outages: u64,
    /// Whether the first of them leaves a replica with hundreds of hints to catch up on.
    pub has_backlog: bool,
    /// Whether the run has [slow nodes](crate::slow_nodes) in place of rounds.
    pub has_slow_nodes: bool,
    /// Whether the run has a [lasting fault](crate::progress) in place of rounds.
    pub has_lasting_fault: bool,
    /// Whether the run has [repeated adds](crate::repeats) in place of rounds.
    pub has_http_adds: bool,
    /// Whether the nodes are assigned round-robin to three racks of one region.
    pub has_racks: bool,
    /// Patches per thousand writes.
    pub patches: u64,
    /// Whether keys have so many and such large fields that they exceed 32 KiB.
    pub has_large_fields: bool,
    /// Deletes per thousand other writes.
    pub deletes: u64,
    /// Puts with a TTL, per thousand puts. A third as many patches change the TTL of their key.
    pub expiring: u64,
    /// The TTLs of ordinary keys, in milliseconds.
    pub ttls_ms: [u64; 4],
    /// Requests for linearizable keys, per thousand requests.
    pub linearizable: u64,
    /// Whether the run includes the phases that slow down, pause or roll back a single node.
    pub has_single_node_phases: bool,
    /// Whether clients list keys.
    pub has_lister: bool,
    /// Maximum interval between faults, or zero to inject none.
    pub fault_interval: Duration,
    /// Maximum number of concurrent faults.
    pub max_faults: usize,
    pub fault_mix: FaultMix,
    /// Shortens the faults that would last longer than about this.
    pub max_fault_time: Duration,
    /// Whether data is lost only while the layout changes.
    pub loses_data_in_changes: bool,
    /// Maximum rates per thousand at which messages are dropped, delayed and duplicated during a network fault.
    pub message_faults: (u64, u64, u64),
}

impl RunConfig {
    /// Returns the client index of the consumer of changes, which follows that of the client that lists keys.
    pub(crate) fn consumer(&self) -> usize {
        self.clients + 1
    }

    /// Draws the configuration of a run.
    pub(crate) fn draw(scenario: Scenario, rng: &mut SimRng) -> RunConfig {
        let ms = Duration::from_millis;
        let replication = draw_replication(rng);
        let kib = 1_024;
        let nodes = usize::from(replication.n) + rng.index(3);
        // Leave room for one memtable to fill while another is being flushed, as on a real node.
        let flush_bytes = rng.pick(&[6, 16, 64]) * kib;
        let max_memtable_bytes = (rng.pick(&[64, 128, 512]) * kib).max(2 * flush_bytes);
        let cluster = rng.next_u64();
        let mut config = RunConfig {
            cluster: ClusterId(u128::from(cluster)),
            context_key: ContextKey::new(7),
            secret: Secret::new(b"simulation"),
            partitions: rng.pick(&[8, 16, 32]),
            replication,
            nodes,
            spares: rng.index(3),
            cores: rng.pick(&[1, 1, 2, 3]),
            has_own_salts: cluster.is_multiple_of(3),
            auto_join: rng.per_mille(300),
            network_latency: Duration::from_micros(rng.between(50, 400)),
            regions: None,
            fsync_latency: Duration::from_micros(rng.between(100, 1_500)),
            read_latency: Duration::from_micros(rng.between(20, 3_000)),
            store: StoreSizes {
                max_memtable_bytes,
                max_queue_bytes: rng.pick(&[32, 128]) * kib,
                cache_bytes: rng.pick(&[4, 16, 64]) * kib,
                flush_bytes,
                flush_age: ms(rng.pick(&[40, 300, 2_000])),
                max_log_bytes: rng.pick(&[48, 96, 256]) * kib,
                max_write_bytes: 8 * 1_024,
                segment_bytes_min: 12 * kib,
                max_segment_bytes: rng.pick(&[32, 64]) * kib,
                dedup_capacity: if rng.per_mille(300) { 8 } else { AMPLE_DEDUP_CAPACITY },
            },
            background_rate: rng.pick(&[64 * kib, 1_024 * kib]),
            anti_entropy_interval: ms(rng.pick(&[1_000, 3_000, 5_000])),
            version: ClusterVersion::LATEST,
            keeps_hints: !rng.per_mille(250),
            max_hints_bytes: DEFAULT_HINT_BYTES,
            tombstone_grace: ms(rng.pick(&[3_000, 3_000, 10_000, 3_600_000])),
            change_retention: None,
            clients: 2 + rng.index(8),
            think_time: Duration::from_micros(rng.pick(&[500, 2_000, 8_000])),
            keys: rng.pick(&[2, 4, 12, 60]),
            calls: rng.between(300, 1_500),
            rounds: rng.between(1, 2),
            outages: 0,
            has_backlog: false,
            has_slow_nodes: false,
            has_lasting_fault: false,
            has_http_adds: false,
            has_racks: false,
            patches: 0,
            has_large_fields: false,
            deletes: rng.pick(&[50, 150, 400]),
            expiring: rng.pick(&[0, 100, 300]),
            ttls_ms: [1_000, 3_000, 8_000, 1_800_000],
            has_single_node_phases: true,
            has_lister: rng.per_mille(500),
            fault_interval: ms(rng.pick(&[20, 60, 200])),
            max_faults: rng.pick(&[1, 2, 3, 5]),
            fault_mix: FaultMix {
                processes: 8,
                network: 8,
                disks: 4,
                losses: 1,
                rollbacks: 0,
                clocks: rng.pick(&[0, 0, 2]),
                members: 3,
            },
            message_faults: (rng.below(20), rng.below(60), rng.below(20)),
            max_fault_time: Duration::from_secs(60),
            loses_data_in_changes: false,
            linearizable: rng.pick(&[0, 100, 200]),
        };
        config.adapt_to(scenario, rng);
        config
    }

    fn adapt_to(&mut self, scenario: Scenario, rng: &mut SimRng) {
        let none = FaultMix::default();
        let all = self.fault_mix;
        if self.cluster.0 % 4 == 1 && !matches!(scenario, Scenario::Calm | Scenario::Slow) {
            self.patches = 600;
        }
        match scenario {
            Scenario::Default if rng.per_mille(100) => self.focus_on_outages(rng),
            Scenario::Default => {
                self.draw_faults(rng);
                self.maybe_hasten_collection(rng);
            }
            Scenario::Five => {
                self.replication = ReplicationConfig { n: 3, r: 2, w: 2 };
                self.nodes = 5;
                self.draw_faults(rng);
                self.maybe_hasten_collection(rng);
            }
            Scenario::Twelve => {
                self.nodes = 12;
                self.cores = self.cores.min(2);
                self.calls /= 2;
                self.rounds = 1;
                self.deletes = 500;
                self.tombstone_grace = Duration::from_secs(3);
                self.draw_faults(rng);
            }
            Scenario::Calm => {
                self.fault_mix = none;
                self.message_faults = (0, 0, 0);
                self.fault_interval = Duration::ZERO;
            }
            Scenario::Network => self.fault_mix = FaultMix { network: all.network, ..none },
            Scenario::Disks => {
                self.fault_mix =
                    FaultMix { disks: all.disks, losses: if self.replication.w >= 2 { 1 } else { 0 }, ..none };
            }
            Scenario::Processes => self.fault_mix = FaultMix { processes: all.processes, clocks: all.clocks, ..none },
            Scenario::Changes => {
                self.fault_mix = FaultMix { members: 8, processes: 2, network: 2, ..none };
                self.spares = 3;
            }
            Scenario::Deletes => {
                self.fault_mix.losses = 0;
                self.deletes = 500;
                self.tombstone_grace = Duration::from_secs(3);
                self.maybe_hasten_collection(rng);
            }
            Scenario::Small => self.shrink(rng),
            Scenario::Regions => self.spread_over_regions(rng),
            Scenario::Large => self.enlarge(rng),
            Scenario::Linearizable => self.focus_on_linearizable_keys(rng),
            Scenario::Outages => self.focus_on_outages(rng),
            Scenario::Slow => self.focus_on_slow_nodes(rng),
            Scenario::Lasting => self.focus_on_a_lasting_fault(rng),
            Scenario::Claims => self.focus_on_claims(rng),
            Scenario::Fields => {
                self.patches = rng.pick(&[900, 980, 1_000]);
                self.keys = self.keys.min(12);
                self.linearizable = 0;
                self.draw_faults(rng);
                self.maybe_hasten_collection(rng);
                if rng.per_mille(150) {
                    self.enlarge_fields();
                }
            }
        }
    }

    /// Replaces the rounds of faults with repeated adds, which are claimed if W is a majority.
    fn focus_on_claims(&mut self, rng: &mut SimRng) {
        let (nodes, n) = rng.pick(&[(3, 3), (3, 3), (4, 3), (5, 3), (5, 3), (5, 5)]);
        self.has_http_adds = true;
        self.nodes = nodes;
        self.replication = ReplicationConfig::majority(n);
        self.partitions = 8;
        self.cores = self.cores.min(2);
        self.calls = 100;
        self.think_time = Duration::from_millis(200);
        self.background_rate = 1_024 * 1_024;
    }

    /// Gives a few keys large fields. The write queue stays small, so that patches have to wait for the store.
    fn enlarge_fields(&mut self) {
        self.has_large_fields = true;
        self.keys = self.keys.min(4);
        self.calls /= 2;
        self.background_rate = 1_024 * 1_024;
        self.store = StoreSizes { max_queue_bytes: self.store.max_queue_bytes, ..self.store.for_large_values() };
    }

    fn draw_faults(&mut self, rng: &mut SimRng) {
        // Disk loss requires W >= 2 for all writes, so many runs disable it to cover W = 1.
        if self.replication.w < 2 || rng.per_mille(300) {
            self.fault_mix.losses = 0;
        } else if rng.per_mille(500) {
            self.fault_mix.losses = 6;
        }
        // In some runs the layout changes all the time.
        if rng.per_mille(400) {
            self.fault_mix.members = 12;
            self.spares = 3;
        }
    }

    /// In half of the runs, makes keys expire and become due for collection while clients and faults are still active.
    /// The cache is so small that collection has to read them from disk.
    fn maybe_hasten_collection(&mut self, rng: &mut SimRng) {
        if !rng.per_mille(500) {
            return;
        }
        self.tombstone_grace = Duration::from_millis(rng.pick(&[200, 600]));
        self.keys = rng.pick(&[12, 24, 60]);
        self.expiring = rng.pick(&[500, 900]);
        self.ttls_ms = [20, 100, 500, 1_800_000];
        self.store.cache_bytes = rng.pick(&[1_024, 4_096]);
    }

    /// Reduces the run to three nodes and a few requests, with as many faults per second as in other scenarios.
    fn shrink(&mut self, rng: &mut SimRng) {
        self.replication = ReplicationConfig { n: 3, r: 2, w: 2 };
        self.nodes = 3;
        self.spares = rng.index(2);
        self.partitions = 8;
        self.clients = 3;
        self.keys = 3;
        self.calls = rng.between(20, 80);
        self.rounds = 1;
        self.think_time = Duration::from_millis(20);
        self.fault_interval = Duration::from_millis(20);
    }

    /// Puts the nodes in regions. Requests then take far longer, so there are fewer, and the faults are further apart.
    fn spread_over_regions(&mut self, rng: &mut SimRng) {
        let regions = Regions::draw(rng);
        self.regions = Some(regions);
        if regions.count == 2 && rng.per_mille(500) {
            // Only with three replicas in a region is a local quorum less than all of them.
            self.replication = ReplicationConfig::majority(5);
        }
        self.nodes = self.nodes.max(regions.count).max(self.replication.n.into());
        self.calls /= 3;
        self.fault_interval *= 10;
        if regions.large_values > 0 {
            self.store = self.store.for_large_values();
        }
        self.draw_faults(rng);
    }

    /// Grows the run to 100 nodes. A fault then affects few of the keys, so there are more faults. Each second of
    /// virtual time is expensive at this size, so the run has fewer phases, and settles quickly after each.
    fn enlarge(&mut self, rng: &mut SimRng) {
        let regions = Regions::draw_three_zones(rng);
        self.regions = Some(regions);
        self.replication = ReplicationConfig::majority(rng.pick(&[3, 3, 5]));
        self.nodes = 100;
        self.spares = 2;
        self.partitions = 256;
        self.cores = self.cores.min(2);
        self.keys = 24;
        self.rounds = 1;
        self.has_single_node_phases = false;
        self.anti_entropy_interval = Duration::from_secs(1);
        self.tombstone_grace = Duration::from_secs(3);
        self.max_faults = 5;
        self.fault_mix.members = 6;
        if !regions.max_rtt().is_zero() {
            self.calls /= 3;
            self.fault_interval *= 3;
        }
    }

    /// Makes all keys linearizable. Idle virtual time is what a run costs most, so it is small and settles quickly.
    fn focus_on_linearizable_keys(&mut self, rng: &mut SimRng) {
        let ms = Duration::from_millis;
        let n = rng.pick(&[3, 3, 3, 3, 3, 3, 1, 2, 4, 5]);
        self.linearizable = 1_000;
        self.replication = ReplicationConfig::majority(n);
        self.nodes = usize::from(n) + rng.index(2);
        self.spares = 1;
        self.partitions = 4;
        self.cores = rng.pick(&[1, 1, 1, 2]);
        self.anti_entropy_interval = ms(rng.pick(&[500, 2_000]));
        self.tombstone_grace = ms(rng.pick(&[200, 1_000, 3_600_000]));
        self.clients = 4 + rng.index(5);
        self.think_time = ms(rng.pick(&[10, 30, 60]));
        self.calls = rng.between(200, 400);
        self.rounds = 1;
        self.has_single_node_phases = rng.per_mille(50);
        self.fault_interval = ms(rng.pick(&[30, 100, 200]));
        self.max_fault_time = ms(rng.pick(&[100, 400, 1_500]));
        self.max_faults = rng.pick(&[2, 3, 5]);
        // With a single replica, any loss is that of a majority.
        let (losses, rollbacks) = if n == 1 { (0, 0) } else { rng.pick(&[(0, 0), (8, 0), (8, 0), (0, 8)]) };
        let (clocks, members) = (rng.pick(&[0, 2]), rng.pick(&[0, 2, 6]));
        self.fault_mix = FaultMix { processes: 8, network: 8, disks: 2, losses, rollbacks, clocks, members };
        self.has_lister &= rollbacks == 0;
        self.loses_data_in_changes = members > 0 && rng.per_mille(800);
    }

    /// Replaces the rounds of faults with outages. Background work is so slow that hints can outlast one.
    fn focus_on_outages(&mut self, rng: &mut SimRng) {
        let (nodes, n) = rng.pick(&[(3, 3), (3, 3), (5, 3), (5, 5), (6, 3), (7, 3), (7, 5)]);
        self.nodes = nodes;
        self.replication = ReplicationConfig::majority(n);
        // So many keys make each second of virtual time expensive.
        self.has_backlog = nodes == usize::from(n) && rng.per_mille(400);
        self.outages = if self.has_backlog { 2 } else { 6 };
        self.partitions = 8;
        self.cores = self.cores.min(2);
        self.clients = 4;
        self.keys = 60;
        self.linearizable = 500;
        self.background_rate = 40 * 1_024;
        self.fault_mix = FaultMix { clocks: self.fault_mix.clocks, ..FaultMix::default() };
    }

    /// Replaces the rounds of faults with slow nodes. Healthy ones are fast, but have to load most keys from disk.
    fn focus_on_slow_nodes(&mut self, rng: &mut SimRng) {
        let (nodes, n) = rng.pick(&[(3, 3), (3, 3), (4, 3), (5, 3), (5, 5), (6, 3), (7, 3)]);
        self.has_racks = nodes == 6;
        self.nodes = nodes;
        self.replication = ReplicationConfig::majority(n);
        self.has_slow_nodes = true;
        self.partitions = 16;
        self.cores = self.cores.min(2);
        self.clients = nodes;
        self.keys = 200;
        self.linearizable = 400;
        self.has_lister = false;
        self.network_latency = Duration::from_micros(100);
        self.fsync_latency = Duration::from_micros(300);
        self.read_latency = Duration::from_micros(500);
        self.store =
            StoreSizes { cache_bytes: 512, flush_age: Duration::from_millis(300), ..self.store.for_large_values() };
        self.fault_mix = FaultMix::default();
    }

    /// Replaces the rounds of faults with one that lasts. The run has a consumer, and may remove nodes.
    fn focus_on_a_lasting_fault(&mut self, rng: &mut SimRng) {
        let (nodes, n) = rng.pick(&[(3, 3), (4, 3), (5, 3), (5, 3), (7, 3), (7, 5)]);
        self.nodes = nodes;
        self.replication = ReplicationConfig::majority(n);
        self.has_lasting_fault = true;
        self.change_retention = Some(Duration::MAX);
        self.auto_join = false;
        self.partitions = 8;
        self.cores = self.cores.min(2);
        self.clients = 4;
        self.think_time = Duration::from_millis(40);
        self.keys = 24;
        self.linearizable = 0;
        self.background_rate = 1_024 * 1_024;
        self.fault_mix = FaultMix { losses: 1, ..FaultMix::default() };
    }

    /// Returns how many of a thousand puts have a large value.
    pub(crate) fn large_values(&self) -> u64 {
        if self.has_large_fields { 200 } else { self.regions.map_or(0, |regions| regions.large_values) }
    }

    /// Returns the zone that a node starts with.
    pub(crate) fn zone_of(&self, node: NodeIndex) -> Option<&'static str> {
        let rack = self.has_racks.then(|| ["eu/a", "eu/b", "eu/c"][node % 3]);
        rack.or(self.regions.map(|regions| regions.zone_of(node)))
    }

    /// Returns the longest round trip between two regions, or zero on one site.
    pub(crate) fn max_rtt(&self) -> Duration {
        self.regions.map_or(Duration::ZERO, |regions| regions.max_rtt())
    }

    /// Returns the longest round trip for a message with a few large siblings.
    pub(crate) fn max_exchange_time(&self) -> Duration {
        let regions = self.regions.filter(|regions| regions.large_values > 0);
        self.max_rtt() + regions.map_or(Duration::ZERO, |regions| regions.transmission_time(4 * LARGE_VALUE_BYTES))
    }

    /// Returns the time by which every node has noticed that a fault has started or ended. The failure detector slows
    /// down with distance.
    pub(crate) fn quiet_period(&self) -> Duration {
        Duration::from_secs(5) + 20 * self.max_rtt()
    }

    /// Whether the clocks agree, and every node can tell how long a request has been in transit.
    pub(crate) fn has_correct_clocks(&self) -> bool {
        self.fault_mix.clocks == 0
    }

    /// Returns the shortest time for which a replica keeps an expired value.
    pub(crate) fn min_expiry_delay(&self) -> Duration {
        (self.tombstone_grace / 2).min(Duration::from_secs(10))
    }

    /// Whether the deduplication tables are too small for the run.
    pub(crate) fn evicts_operations(&self) -> bool {
        self.store.dedup_capacity < AMPLE_DEDUP_CAPACITY
    }

    /// Returns the time after which the nodes of a new cluster have probed each other, and so know their round trips.
    pub(crate) fn measuring_time(&self) -> Duration {
        100 * self.max_rtt()
    }

    /// Returns the quorums that apply with `n` replicas: those of the run, or majorities for any other `n`.
    pub(crate) fn replication_with(&self, n: u8) -> ReplicationConfig {
        if n == self.replication.n { self.replication } else { ReplicationConfig::majority(n) }
    }

    /// Draws the latency of a read from the LSM tree.
    pub(crate) fn read_time(&self, rng: &mut SimRng) -> Duration {
        rng.duration(self.read_latency / 4, self.read_latency)
    }

    /// Draws the duration of a flush.
    pub(crate) fn flush_time(&self, rng: &mut SimRng) -> Duration {
        rng.duration(self.fsync_latency, 20 * self.fsync_latency)
    }
}

/// Draws N, R and W, favouring (3, 2, 2).
fn draw_replication(rng: &mut SimRng) -> ReplicationConfig {
    let usual = (3, 2, 2);
    let (n, r, w) =
        rng.pick(&[usual, usual, usual, usual, (3, 1, 3), (3, 3, 1), (2, 1, 2), (2, 2, 1), (5, 3, 3), (1, 1, 1)]);
    ReplicationConfig { n, r, w }
}
