//! Tests that parse complete experiments.

use super::values::Quorum;
use super::*;

const MINIMAL: &str = "title = \"t\"\n[[clients]]\nworkload = \"a\"\n";

fn error(text: &str) -> String {
    Experiment::parse("my.toml", text).unwrap_err().to_string()
}

#[test]
fn builtin_experiments_parse_in_both_variants() {
    for builtin in BUILTIN {
        let experiment = builtin.parse().unwrap_or_else(|error| panic!("{error}")).experiment;
        let Experiment { title, about, assertions, plots, .. } = &experiment;
        assert!(!assertions.is_empty() && !plots.is_empty() && !about.is_empty(), "{title}");
        assert!(!experiment.quick().cases().is_empty());
    }
}

#[test]
fn existing_cluster_skips_faults_and_dependent_assertions() {
    let kept = |name: &str| {
        let (experiment, skipped) = Builtin::named(name).unwrap().parse().unwrap().experiment.for_existing_cluster();
        assert!(experiment.faults.is_empty());
        let descriptions = experiment.assertions.into_iter().map(|assertion| assertion.into_inner().description);
        (descriptions.collect::<Vec<_>>(), skipped.len())
    };
    let consistent = "No consistency violations".to_owned();
    assert_eq!(kept("chaos"), (vec![consistent.clone(), "96 % of the requests succeed".to_owned()], 1));
    assert_eq!(kept("anti-entropy"), (vec![consistent.clone()], 2));
    let overlap = "With R + W > N, no read misses an acknowledged write".to_owned();
    assert_eq!(kept("staleness"), (vec![overlap, consistent], 1));
}

#[test]
fn only_experiments_that_affect_links_need_proxies() {
    let needs_proxies =
        |text: &str| Experiment::parse("my.toml", &format!("{MINIMAL}{text}")).unwrap().experiment.needs_proxies();
    let fault = |fields: &str| format!("[[faults]]\nat = \"1s\"\n{fields}");
    assert!(!needs_proxies(""));
    for fields in ["kill = 1", "stop = 1", "pause = 1", "join = 1", "slow_disk = 1\ndelay = \"5ms\""] {
        assert!(!needs_proxies(&fault(fields)), "{fields}");
    }
    for fields in ["isolate = 1", "cut = 1", "random = true", "slow = 1\ndelay = \"5ms\""] {
        assert!(needs_proxies(&fault(fields)), "{fields}");
    }
    for fields in ["links = [\"0ms\", \"5ms\"]", "zones = [\"eu\", \"us\"]"] {
        assert!(needs_proxies(&format!("[cluster]\n{fields}")), "{fields}");
    }
}

#[test]
fn quick_soak_overrides_times_and_assertions() {
    let experiment = Builtin::named("soak").unwrap().parse().unwrap().experiment;
    let summary = |experiment: &Experiment| {
        let grace = &experiment.cluster.settings["tombstone_grace"].0[0].0;
        let ttl = experiment.clients[0].get_ref().ttl.unwrap();
        let last_fault = experiment.faults.last().unwrap().get_ref().at;
        format!("{ttl}, {grace}, {last_fault}, {} assertions", experiment.assertions.len())
    };
    assert_eq!(summary(&experiment), "1m, 12m, 43m, 6 assertions");
    assert_eq!(summary(&experiment.quick()), "2s, 3s, 10s, 2 assertions");
}

#[test]
fn quorums_and_settings_are_swept_and_validated() {
    let text = |cluster: &str| format!("title = \"t\"\n[cluster]\n{cluster}\n[[clients]]\nworkload = \"a\"\n");
    let experiment = "r = [1, 2, 3]\nw = 1\nsettings = { hedge_percent = [0, 5], tombstone_grace = \"1h\" }";
    let cases = Experiment::parse("my.toml", &text(experiment)).unwrap().experiment.cases();
    assert_eq!((cases.len(), cases[5].cluster.quorum), (6, Quorum { n: 3, r: 3, w: 1 }));
    assert_eq!(cases[5].label(&cases), "quorum N3 R3 W1, settings hedge_percent 5");
    assert!(!cases[4].cluster.can_reuse_for(&cases[5].cluster) && cases[1].cluster.can_reuse_for(&cases[5].cluster));
    assert!(error(&text("r = 4")).contains("N3 R4 W2: R and W are from 1 to N"));
}

#[test]
fn all_optional_fields_have_defaults() {
    let experiment = Experiment::parse("my.toml", MINIMAL).unwrap().experiment;
    let cases = experiment.cases();
    assert_eq!((cases.len(), cases[0].cluster.nodes, cases[0].cluster.quorum), (1, 3, Quorum::DEFAULT));
}

#[test]
fn sweeps_expand_with_cluster_settings_outermost() {
    let text = "title = \"t\"\n[cluster]\nquorum = [\"N3 R1 W1\", \"N5 R3 W3\"]\n[[clients]]\n\
                workload = [\"a\", \"b\"]\n\
                connections = [1, 2, 3]\n";
    let cases = Experiment::parse("my.toml", text).unwrap().experiment.cases();
    assert_eq!(cases.len(), 12);
    let labels: Vec<String> = cases.iter().map(|case| case.label(&cases)).collect();
    assert_eq!(labels[0], "nodes 3, quorum N3 R1 W1, workload a, connections 1");
    assert_eq!(labels[7], "nodes 5, quorum N5 R3 W3, workload a, connections 2");
    assert!(cases[0].cluster.can_reuse_for(&cases[1].cluster) && !cases[0].cluster.can_reuse_for(&cases[11].cluster));
}

#[test]
fn errors_have_the_line_and_a_suggestion() {
    let cases = [
        (
            "title = \"t\"\n[cluster]\nnodse = 3\n[[clients]]\nworkload = \"a\"\n",
            "my.toml, line 3: unknown field `nodse`: did you mean `nodes`?",
        ),
        (&format!("{MINIMAL}rate = \"fast\"\n"), "my.toml, line 4: \"fast\" is not a rate such as 500"),
        (&format!("{MINIMAL}ttl = \"1m\"\n"), "line 2: ttl needs raw = true"),
        (&format!("{MINIMAL}ttl = \"0ms\"\nraw = true\n"), "line 2: ttl: choose 1 ms to 100 years"),
        ("title = \"t\"\n[[clients]]\nworkload = \"sessions\"\n", "workload = \"sessions\" needs raw = true"),
        (&format!("{MINIMAL}keys = 0\n"), "line 2: keys = 0: choose 1 to"),
        ("title = \"t\"\n[[clients]]\nworkload = \"e\"\n", "line 2: workload = \"e\": choose put, get, a"),
        ("title = \"t\"\n[[clients]]\nname = \"x\"\n", "specify exactly one of workload, script, carts and read_after"),
        (&format!("{MINIMAL}[[faults]]\nkil = \"n1\"\n"), "line 5: unknown field `kil`: did you mean `kill`?"),
        (&format!("{MINIMAL}[[faults]]\nat = \"1s\"\nkill = 4\n"), "line 4: 4 nodes: the cluster has only 3"),
        (&format!("{MINIMAL}[[faults]]\nat = \"1s\"\n"), "line 4: specify one of kill, stop, pause"),
        (&format!("{MINIMAL}[[faults]]\nslow_disk = \"n1\"\n"), "line 4: slow and slow_disk need a delay"),
        (&format!("{MINIMAL}[[faults]]\nkill = 1\nto = \"n2\"\n"), "line 4: to and one_way belong to cut"),
        (
            &format!("{MINIMAL}[[assert]]\ndescription = \"x\"\nmeasure = \"p98\"\nat_most = 1\n"),
            "line 6: unknown value `p98`: did you mean `p95`?",
        ),
        (&format!("{MINIMAL}[[assert]]\ndescription = \"x\"\nmeasure = \"p99\"\n"), "\"x\": give at_most or at_least"),
        (
            &format!("{MINIMAL}[[assert]]\ndescription = \"x\"\nat_most = 1\n"),
            "\"x\": specify exactly one of measure and metric",
        ),
        (
            &format!("{MINIMAL}[[assert]]\ndescription = \"x\"\nmetric = \"m\"\nat_most = 1\n"),
            "a metric needs growth = true",
        ),
        (&format!("{MINIMAL}[[quick.faults]]\nkill = 4\n"), "line 4: 4 nodes: the cluster has only 3"),
        (&format!("{MINIMAL}[[plots]]\ntitle = \"x\"\nkind = \"line\"\n"), "x is for kind = \"line\""),
        (
            &format!("{MINIMAL}[[plots]]\ntitle = \"x\"\nkind = \"cdf\"\nwhere = {{ clients = \"client\" }}\n"),
            "did you mean \"clients\"?",
        ),
        (
            "title = \"t\"\n[cluster]\nnodes = 2\n[[clients]]\nworkload = \"a\"\n",
            "nodes = 2: for N3 R2 W2, choose 3 to 30",
        ),
        (&format!("{MINIMAL}[cluster]\nregion_rtt = \"80ms\"\n"), "region_rtt needs zones in several regions"),
        (&format!("{MINIMAL}local = true\nquorum = \"N3 R1 W1\"\n"), "line 2: local = true: leave out quorum"),
        ("title = \"t\"\nclients = []\n", "there are no [[clients]]"),
    ];
    for (text, expected) in cases {
        let message = error(text);
        assert!(message.contains(expected), "{message:?} does not contain {expected:?}");
    }
}

/// Uses the example from Reactor's documentation, extended with every kind of fault.
#[test]
fn reactor_jobs_are_translated_with_notes() {
    let node = |name: &str, chaos: &str| {
        format!(
            "[[placement.dynamo_node]]\nnodename = \"node1\"\nactor_name = \"{name}\"\nnode_id = \"{name}\"\n\
             nodes = [\"nodeA\", \"nodeB\", \"nodeC\"]\nN = 3\nW = 2\nR = 1\nT = 10\n{chaos}\n"
        )
    };
    let text = [
        "[[ops]]\nname = \"dynamo_node\"\nlib_name = \"dynamo_new\"\n\n[[nodes]]\nname = \"node1\"\n\
         hostname = \"0.0.0.0\"\n\
         port = 3000\n\n[placement]\n",
        &node("nodeA", "chaos.crash = { crash_ms = 2000, restart_ms = 5000 }"),
        &node("nodeB", "chaos.msg_loss = { start_ms = 100, probability = 0.7 }"),
        &node("nodeC", "chaos.msg_delay = { start_ms = 0, delay_range_ms = [500, 1000], senders = [\"nodeA\"] }"),
        "[[placement.dynamo_client]]\nnodename = \"node1\"\nactor_name = \"client1\"\nclient_id = \"client1\"\n\
         script = [\n{ op = \"put\", key = \"user:1\", value = \"Alice\" },\n{ op = \"get\", key = \"user:1\" },\n]\n",
    ];
    let Parsed { experiment, notes, text } = Experiment::parse("seed.toml", &text.concat()).unwrap();
    let cases = experiment.cases();
    assert_eq!((cases[0].cluster.nodes, cases[0].cluster.quorum), (3, Quorum { n: 3, r: 1, w: 2 }));
    let clients = experiment.clients[0].get_ref();
    let faults = &experiment.faults;
    assert_eq!((clients.script.len(), &clients.script[0].value.0), (2, &"Alice".to_owned()));
    assert_eq!(faults[0].get_ref().duration.map(|time| time.0.as_secs()), Some(3));
    assert!(faults[1].get_ref().share.is_some_and(|share| (69.9..70.1).contains(&share)));
    assert!(notes[0].contains("nodeB is n2"), "{notes:?}");
    for part in ["TCP", "this machine", "no equivalent: T", "restarts", "once: 2 steps"] {
        assert!(notes.iter().any(|note| note.contains(part)), "{part}: {notes:?}");
    }
    assert!(text.contains("kill = \"n1\""), "{text}");
}
