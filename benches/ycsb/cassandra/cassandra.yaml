# The settings of each node. compare.py fills in the names in braces.
cluster_name: ycsb
partitioner: org.apache.cassandra.dht.Murmur3Partitioner
endpoint_snitch: SimpleSnitch
num_tokens: 1
initial_token: {token}
auto_bootstrap: false
listen_address: {address}
rpc_address: {address}
storage_port: {storage_port}
native_transport_port: {port}
seed_provider:
  - class_name: org.apache.cassandra.locator.SimpleSeedProvider
    parameters:
      - seeds: "127.0.0.1:{storage_port}"

# Acknowledge a write only after fsync, as sloop does. The default, `periodic`, can lose the last 10 s of writes.
commitlog_sync: batch

# The faster formats of Cassandra 5.0, which it recommends for new clusters but does not enable by default.
storage_compatibility_mode: NONE
commitlog_disk_access_mode: auto
memtable_allocation_type: offheap_objects
memtable:
  configurations:
    default:
      class_name: TrieMemtable
sstable:
  selected_format: bti

# A cold JVM on a small machine can exceed the default of 2 s.
write_request_timeout: 10s
