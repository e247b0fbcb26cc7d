//! Selection of the I/O backend on hosts with and without io_uring.

use std::os::unix::fs::MetadataExt;
use std::{fs, thread};

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use serde_json::{Value, json};

use crate::harness::NodeBuilder;
use crate::machine;

/// The numbers of `io_uring_setup`, `io_uring_enter` and `io_uring_register`, which are the same on all architectures.
const IO_URING_SYSCALLS: [i64; 3] = [425, 426, 427];

const EPERM: u32 = 1;
const ENOMEM: u32 = 12;
const ENOSYS: u32 = 38;

/// Runs `test` on a thread whose child processes get `errno` from a system call, as they would in a container.
fn with_syscall_denied(syscall: i64, errno: u32, test: impl FnOnce() + Send) {
    let architecture = std::env::consts::ARCH.try_into().unwrap();
    let rules = [(syscall, vec![])].into();
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, SeccompAction::Errno(errno), architecture).unwrap();
    with_filter(&BpfProgram::try_from(filter).unwrap(), test);
}

/// Runs `test` on a thread that has this seccomp filter, which its child processes inherit.
fn with_filter(program: &BpfProgram, test: impl FnOnce() + Send) {
    thread::scope(|scope| {
        scope.spawn(|| {
            machine::reserve();
            seccompiler::apply_filter(program).unwrap();
            test();
        });
    });
}

/// Starts a node with `setting`, and asserts that it serves on the `expected` backend and reports that exactly once.
/// Returns the log line.
fn assert_backend(builder: &NodeBuilder, setting: &str, expected: &str) -> String {
    let node = builder.start_with(&["--io-backend", setting]);
    node.put("key", expected);
    assert_eq!(node.values("key"), [expected]);
    let metrics = String::from_utf8(node.get("/metrics").body).unwrap();
    let exported: Vec<&str> = metrics.lines().filter(|line| line.starts_with("sloop_io_backend_info")).collect();
    assert_eq!(exported, [format!("sloop_io_backend_info{{backend=\"{expected}\"}} 1")]);

    let exit = node.terminate();
    assert!(exit.status.success(), "{}", exit.stderr);
    let logged: Vec<&str> = exit.stderr.lines().filter(|line| line.contains("I/O backend")).collect();
    assert!(logged.len() == 1 && logged[0].contains(&format!("backend={expected}")), "{}", exit.stderr);
    logged[0].to_owned()
}

#[test]
fn falls_back_if_seccomp_denies_io_uring() {
    for (syscall, errno) in IO_URING_SYSCALLS.into_iter().zip([ENOSYS, EPERM, EPERM]) {
        with_syscall_denied(syscall, errno, || {
            let logged = assert_backend(&NodeBuilder::new(), "auto", "blocking");
            assert!(logged.contains("io_uring is unavailable"), "{logged}");
        });
    }
}

#[test]
fn falls_back_if_memlock_is_too_small() {
    let builder = NodeBuilder::new().with_wrapper(&["sh", "-c", "ulimit -l 64 && exec \"$@\"", "sh"]);
    let logged = assert_backend(&builder, "auto", "blocking");
    assert!(logged.contains("ulimit -l"), "{logged}");
}

/// The kernel returns `ENOMEM` when the user's other processes have used up the locked memory limit.
#[test]
fn falls_back_if_memlock_is_exhausted() {
    with_syscall_denied(IO_URING_SYSCALLS[0], ENOMEM, || {
        let logged = assert_backend(&NodeBuilder::new(), "auto", "blocking");
        assert!(logged.contains("ulimit -l"), "{logged}");
    });
}

#[test]
#[ignore = "needs root"]
fn falls_back_only_if_sysfs_lists_the_disk_without_describing_it() {
    machine::require_root();
    let major = rustix::fs::major(fs::metadata(NodeBuilder::new().data_dir().parent().unwrap()).unwrap().dev());
    let disk = "mkdir -p $d/queue $d/slaves; cd $d/queue; echo write back >write_cache; echo 0 >rotational
        echo 512 | tee minimum_io_size optimal_io_size logical_block_size physical_block_size >max_sectors_kb
        echo 65536 >max_segment_size";
    let cases = [
        (disk.to_owned(), "io_uring"),
        // A partition, such as the sixteenth of another disk.
        ("mkdir $d".to_owned(), "blocking"),
        ("ln -s $d $d".to_owned(), "blocking"),
        (format!("{disk}; echo none >write_cache"), "blocking"),
        (format!("{disk}; echo -1 >logical_block_size"), "blocking"),
        (format!("{disk}; rmdir ../slaves"), "blocking"),
    ];
    for (populate, expected) in cases {
        let device = format!("/sys/dev/block/{major}:0");
        let script =
            format!("mount -t tmpfs none /sys; mkdir -p /sys/dev/block; d={device}; ({populate}); exec \"$@\"");
        let builder = NodeBuilder::new().with_wrapper(&["unshare", "-m", "sh", "-ec", &script, "sh"]);
        let logged = assert_backend(&builder, "auto", expected);
        assert_eq!(logged.contains(&device), expected == "blocking", "{logged}");
    }
}

#[test]
#[ignore = "needs io_uring"]
fn container_profile_allows_both_backends() {
    let mut profile: Value = serde_json::from_str(include_str!("../../../../docs/deploy/seccomp.json")).unwrap();
    let names: Vec<String> = serde_json::from_value(profile["syscalls"][0]["names"].take()).unwrap();
    let architecture = std::env::consts::ARCH.try_into().unwrap();
    let compile = |names: &[&String]| {
        let rules: Vec<Value> = names.iter().map(|name| json!({"syscall": name})).collect();
        let filter = json!({"node": {"mismatch_action": {"errno": ENOSYS}, "match_action": "allow", "filter": rules}});
        seccompiler::compile_from_json(filter.to_string().as_bytes(), architecture)
    };
    // The profile also lists system calls that exist only on other architectures.
    let supported: Vec<&String> = names.iter().filter(|name| compile(&[name]).is_ok()).collect();
    with_filter(&compile(&supported).unwrap()["node"], || {
        assert_backend(&NodeBuilder::new(), "auto", "io_uring");
        assert_backend(&NodeBuilder::new(), "blocking", "blocking");
    });
}

#[test]
fn required_io_uring_does_not_fall_back() {
    with_syscall_denied(IO_URING_SYSCALLS[0], EPERM, || {
        let exit = NodeBuilder::new().expect_failure(&["--io-backend", "io_uring"]);
        assert_eq!(exit.status.code(), Some(5));
        assert!(exit.stderr.contains("io_uring") && exit.stderr.contains("io_backend = \"auto\""), "{}", exit.stderr);
    });
}

#[test]
fn blocking_backend_can_be_forced() {
    assert_backend(&NodeBuilder::new(), "blocking", "blocking");
}

#[test]
#[ignore = "needs io_uring"]
fn io_uring_is_default_and_format_compatible() {
    let builder = NodeBuilder::new();
    assert_backend(&builder, "auto", "io_uring");
    for (writer, reader) in [("io_uring", "blocking"), ("blocking", "io_uring")] {
        let node = builder.start_with(&["--io-backend", writer]);
        node.put("writer", writer);
        node.kill();
        assert_eq!(builder.start_with(&["--io-backend", reader]).values("writer"), [writer]);
    }
}

/// glommio calls `membarrier` before it sleeps, which would interrupt all other workers.
#[test]
#[ignore = "needs io_uring and strace"]
fn waiting_for_the_log_needs_no_memory_barrier() {
    let trace = tempfile::NamedTempFile::new().unwrap();
    let output = trace.path().to_str().unwrap();
    // With `-D`, the node stays the child of this process.
    let strace = ["strace", "-D", "-f", "-qq", "-e", "trace=membarrier,io_uring_enter", "-o", output];
    let node = NodeBuilder::new().with_wrapper(&strace).start_with(&["--io-backend", "io_uring", "--cores", "1"]);
    let count = |call: &str| fs::read_to_string(output).unwrap().matches(&format!("{call}(")).count();
    node.put("first", "value");
    let (barriers, submissions) = (count("membarrier"), count("io_uring_enter"));
    for key in 0..100 {
        node.put(&key.to_string(), "value");
    }
    assert_eq!(count("membarrier"), barriers);
    assert!(count("io_uring_enter") >= submissions + 100);
}
