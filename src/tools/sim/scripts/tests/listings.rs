//! Listings of linearizable keys, whose replicas may hold proposals that were never chosen.

use super::check;

/// Runs `commands` after each kind of write that ends a value has failed.
fn check_after_failed_writes(commands: &str) {
    for write in ["delete =k", "touch =k ttl=50ms", "put =k 2 ttl=50ms"] {
        check_after_failed_write(write, commands);
    }
}

/// Runs `commands` after `write` has failed, and remains on replica1 alone. The write is forwarded, so that it needs no
/// prepare, and its client gives up before it fails over.
fn check_after_failed_write(write: &str, commands: &str) {
    check(&format!(
        "cluster linearizable hints=off
> put =k 1 at replica1 -> written
> clog replica1 to replica2 replica3
> slow replica1 to replica2 by 100ms
> {write} at replica2 by ann async
> wait 50ms
> give up at replica2
> await ann -> 1 of 2 required
> slow replica1 to replica2 by 0s
> wait 500ms
{commands}"
    ));
}

#[test]
fn strict_listing_is_not_misled_by_a_failed_write() {
    check_after_failed_writes(
        "> list =k strict at replica2 -> listed \"=k\"
> kill replica1
> get =k at replica2 -> found 1",
    );
}

#[test]
fn strict_listing_is_not_misled_by_a_failed_write_that_repair_has_spread() {
    check_after_failed_writes(
        "> kill replica1
> heal
> start replica1
> wait 3s
> list =k strict at replica1 -> listed \"=k\"",
    );
}

#[test]
fn listing_keeps_a_key_that_a_get_finds() {
    check_after_failed_writes("> list =k at replica2 -> listed \"=k\"");
}

#[test]
fn key_that_a_listing_omits_does_not_return() {
    check_after_failed_writes(
        "> heal
> list =k at replica1 -> listed nothing
> kill replica1
> get =k at replica2 -> found nothing",
    );
}

#[test]
fn strict_listing_does_not_rely_on_the_clock() {
    check(
        "cluster linearizable
> put =k 1 ttl=50ms at replica1 -> written
> list =k at replica2 -> listed nothing
> list =k strict at replica2 -> listed \"=k\"
> get =k at replica2 -> found nothing
> list =k strict at replica2 -> listed nothing",
    );
}

#[test]
fn listing_has_the_values_on_which_the_replicas_agree() {
    // The simulator flushes even so small a register apart from its value, which a listing then leaves to a get.
    for key in ["k", "=k"] {
        check(&format!(
            "cluster linearizable flush=60s
> put {key} 1 at replica1 -> written
> wait 100ms
> list {key} values at replica2 -> listed \"{key}\" with found 1"
        ));
    }
}

#[test]
fn listing_leaves_the_value_of_a_failed_write_to_a_get() {
    check_after_failed_write(
        "put =k 2",
        "> kill replica1
> heal
> start replica1
> wait 3s
> list =k strict values at replica1 -> listed \"=k\" (R",
    );
}

#[test]
fn reverse_range_merges_replicas_that_have_missed_writes_and_deletes() {
    // A linearizable key whose delete only one of the replicas has takes a place on the page, until a get has decided.
    for (prefix, expected) in [("{t}", r#""{t}4"|"{t}3""#), ("={t}", r#""={t}4""#)] {
        check(&format!(
            "cluster linearizable hints=off
> put {prefix}1 1 at replica1 -> written
> put {prefix}3 3 at replica1 -> written
> put {prefix}5 5 at replica1 -> written
> wait 100ms
> kill replica3
> put {prefix}4 4 at replica1 -> written
> delete {prefix}5 at replica1 -> written
> kill replica1
> start replica3
> list {prefix} reverse limit 2 at replica3 -> listed {expected}, and more"
        ));
    }
}

/// The page of replica2 ends at key 4 and that of replica3 at key 1. Only replica2 has the key 3 between them.
#[test]
fn reverse_range_ends_with_the_shortest_replica_page() {
    check(
        r#"cluster hints=off
> put {t}0 0 at replica1
> put {t}1 1 at replica1
> put {t}2 2 at replica1
> put {t}4 4 at replica1
> put {t}5 5 at replica1
> clog replica1 to replica3
> put {t}3 3 at replica1 -> written
> heal
> clog replica1 to replica2
> delete {t}4 at replica1 -> written
> delete {t}5 at replica1 -> written
> kill replica1
> stored {t}3 at replica3 -> nothing
> stored {t}4 at replica2 -> 4
> list {t} reverse limit 2 at replica3 -> listed nothing, and more"#,
    );
}
