//! Tests of key listings and their cursors.

use futures_util::{StreamExt, TryStreamExt};

use super::*;

#[tokio::test]
async fn listing_returns_every_key_once() {
    let (_node, client) = start_node().await;
    let keys: BTreeSet<String> = (0..2_300).map(|n| format!("cart:{n}")).collect();
    client.put_many(keys.iter().map(|key| (key, "1"))).await;
    client.put_many([("user:1", "1"), ("cart", "1")]).await;
    client.put("cart:gone", "1").await.unwrap();
    client.delete("cart:gone").await.unwrap();

    let listed = collect_keys(&mut client.list("cart:")).await;
    assert_eq!(listed.len(), keys.len());
    assert_eq!(listed.iter().cloned().collect::<BTreeSet<_>>(), keys);

    let mut parts = JoinSet::new();
    for mut part in client.list("cart:").split(5).await.unwrap() {
        parts.spawn(async move { collect_keys(&mut part).await });
    }
    let mut in_parts = parts.join_all().await.concat();
    in_parts.sort();
    assert_eq!(in_parts, keys.into_iter().collect::<Vec<_>>());
}

/// Returns the keys of all remaining pages.
async fn collect_keys(listing: &mut Listing) -> Vec<String> {
    let mut listed = Vec::new();
    while let Some(page) = listing.next_page().await.unwrap() {
        listed.extend(page.into_iter().map(|key| String::from_utf8(key.as_bytes().to_vec()).unwrap()));
    }
    listed
}

#[tokio::test]
async fn listing_resumes_from_cursor_after_error() {
    let (_node, client) = start_node().await;
    let keys: Vec<String> = (1_000..3_500).map(|n| format!("{{cart}}/{n}")).collect();
    client.put_many(keys.iter().map(|key| (key, "1"))).await;

    let mut listing = client.list("{cart}/");
    assert!(listing.cursor().is_none());
    assert_eq!(listing.next_page().await.unwrap().unwrap().len(), 1_000, "a hash tag uses full-size pages");
    let saved: Cursor = listing.cursor().unwrap().to_string().parse().unwrap();
    assert_eq!(collect_keys(&mut listing).await, keys[1_000..]);

    let mut listing = client.list("{cart}/").after(saved.clone()).quorum(2);
    let rejected = listing.next_page().await;
    assert!(matches!(rejected, Err(Error::Server(ServerError::QuorumImpossible { .. }))), "{rejected:?}");
    assert_eq!(listing.cursor(), Some(&saved), "nothing was skipped");
    assert_eq!(collect_keys(&mut listing.quorum(0)).await, keys[1_000..]);

    let foreign = client.list("").after("16-0-16-".parse().unwrap()).next_page().await;
    assert!(matches!(foreign, Err(Error::Server(ServerError::Malformed { .. }))));
}

#[tokio::test]
async fn stream_returns_every_key_or_an_error() {
    let (node, client) = start_node().await;
    let written: BTreeSet<Key> = (0..200).map(|n| Key::new(format!("key {n}")).unwrap()).collect();
    assert!(client.put_many(written.iter().map(|key| (key, "1"))).await.iter().all(Result::is_ok));
    let mut listed: Vec<Key> = client.list("key").into_stream().try_collect().await.unwrap();
    listed.sort();
    assert_eq!(listed, Vec::from_iter(written));

    node.inject(Fault::Reject(ServerError::Unauthorized)).await;
    let results: Vec<Result<Key>> = client.list("key").into_stream().collect().await;
    assert_eq!(results, [Err(ServerError::Unauthorized.into())]);
}

#[tokio::test]
async fn listed_values_equal_those_of_gets() {
    let (_node, client) = start_node().await;
    // Values end a page long before its limit of keys.
    let medium = Vec::from_iter((0..120).map(|n| (format!("{{tag}}{n}"), vec![n; 20_000])));
    assert!(client.put_many(medium).await.iter().all(Result::is_ok));
    for key in ["small", "=small", "deleted", "=deleted"] {
        client.put(key, key).ttl(Duration::from_secs(3_600)).await.unwrap();
    }
    client.put("small", "sibling").context(WriteMode::Sibling).await.unwrap();
    client.patch("fields", Patch::new().set("name", "Ada").add("logins", 3)).await.unwrap();
    for key in ["large", "=large"] {
        client.put(key, vec![1; 40_000]).await.unwrap();
    }
    for key in ["deleted", "=deleted"] {
        client.delete(key).await.unwrap();
    }

    let mut listing = client.list("");
    let mut with_values = 0;
    let mut without_values = BTreeSet::new();
    while let Some(page) = listing.next_entries().await.unwrap() {
        assert!(page.len() < 60);
        for (key, entry) in page {
            let Some(entry) = entry else {
                without_values.insert(key);
                continue;
            };
            assert_eq!(entry.reply(), client.get(&key).await.unwrap().reply(), "{key}");
            with_values += 1;
        }
    }
    assert_eq!(with_values, 123);
    assert_eq!(without_values, ["large", "=large"].map(|key| Key::new(key).unwrap()).into());
}

#[tokio::test]
async fn range_ends_at_its_limit_and_continues_from_its_cursor() {
    let (_node, client) = start_node().await;
    for prefix in ["{ann}/", "={ann}/"] {
        let name = |n: usize| format!("{prefix}{n:03}");
        // Every fifth value is too large to arrive with its key.
        let value = |n: usize| n.to_string().repeat(if n.is_multiple_of(5) { 33_000 } else { 1 });
        client.put_many((0..300).map(|n| (name(n), value(n)))).await;
        let range = || client.list(prefix).start(name(5)).end(name(290)).reverse();
        let mut newest = range().limit(150);
        let mut entries = Vec::new();
        while let Some(page) = newest.next_values().await.unwrap() {
            entries.extend(page);
        }
        assert_eq!(entries.len(), 150);
        entries.extend(range().after(newest.cursor().unwrap().clone()).entries().await.unwrap());
        let found = entries.iter().map(|entry| (entry.key().clone(), entry.value().unwrap().unwrap().to_vec()));
        assert!(found.eq((5..290).rev().map(|n| (Key::new(name(n)).unwrap(), value(n).into_bytes()))));
    }
    let mut some = client.list("").limit(7);
    assert_eq!((some.next_page().await.unwrap().unwrap().len(), some.next_page().await.unwrap()), (7, None));
    assert_eq!(client.list("").after(some.cursor().unwrap().clone()).entries().await.unwrap().len(), 593);
    for (listing, expected) in
        [(client.list("ann").reverse(), "hash tag"), (client.list("{a}").end([1; 70_000]), "70000")]
    {
        let error = listing.entries().await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
