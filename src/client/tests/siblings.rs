//! Tests of siblings and how applications resolve them: contexts, updates and typed values.

use super::*;

#[tokio::test]
async fn write_with_context_preserves_unseen_sibling() {
    let (_node, client) = start_node().await;
    client.put("a", "old").await.unwrap();
    let entry = client.get("a").await.unwrap();
    client.put("a", "unseen").await.unwrap();
    client.put("a", "mine").context(&entry).await.unwrap();

    let both = client.get("a").await.unwrap();
    let values: BTreeSet<&[u8]> = both.siblings().iter().map(|sibling| sibling.value.as_bytes()).collect();
    assert_eq!(values, BTreeSet::from([&b"unseen"[..], b"mine"]));
    assert_eq!(both.latest().unwrap().value.as_bytes(), b"mine");

    client.delete("a").context(&both).await.unwrap();
    assert!(client.get("a").await.unwrap().is_absent());
}

#[tokio::test]
async fn context_of_absent_key_replaces_nothing() {
    let (_node, client) = start_node().await;
    let absent = client.get("a").await.unwrap();
    client.put("a", "first").await.unwrap();
    client.put("a", "second").context(&absent).await.unwrap();
    assert_eq!(client.get("a").await.unwrap().siblings().len(), 2);
}

#[tokio::test]
async fn concurrent_updates_lose_nothing() {
    let (_node, client) = start_node().await;
    let add = |client: Client, item: String| async move {
        let merge = |cart: &Entry| {
            let text = |sibling: &Sibling| String::from_utf8(sibling.value.as_bytes().to_vec()).unwrap();
            let carts: Vec<String> = cart.siblings().iter().map(text).collect();
            let mut items: BTreeSet<&str> = carts.iter().flat_map(|cart| cart.split(',')).collect();
            items.insert(&item);
            Change::Put(Vec::from_iter(items).join(",").into())
        };
        client.update("cart", merge).await.unwrap();
    };
    let mut tasks = JoinSet::new();
    for n in 0..50 {
        tasks.spawn(add(client.clone(), format!("{n:02}")));
    }
    tasks.join_all().await;
    add(client.clone(), "last".to_owned()).await;

    let mut expected: Vec<String> = (0..50).map(|n| format!("{n:02}")).collect();
    expected.push("last".to_owned());
    assert_eq!(value(&client, "cart").await, Some(expected.join(",").into_bytes()));
}

#[tokio::test]
async fn update_puts_deletes_keeps_or_fails() {
    let (_node, client) = start_node().await;
    assert_eq!(client.update("a", |_| Change::Keep).await.unwrap(), None);
    client.update("a", |_| Change::Put("1".into())).await.unwrap().expect("a write");

    let failed: std::result::Result<_, Box<dyn std::error::Error>> = client.try_update("a", |_| Err("no".into())).await;
    assert_eq!(failed.unwrap_err().to_string(), "no");
    assert_eq!(value(&client, "a").await, Some(b"1".to_vec()));

    client.update("a", |_| Change::Delete).await.unwrap().expect("a write");
    assert_eq!(value(&client, "a").await, None);
}

#[derive(Debug, Default, PartialEq)]
struct Tags(BTreeSet<char>);

impl Mergeable for Tags {
    fn from_bytes(bytes: &[u8]) -> std::result::Result<Tags, Box<dyn std::error::Error + Send + Sync>> {
        Ok(Tags(std::str::from_utf8(bytes)?.chars().collect()))
    }

    fn to_bytes(&self) -> Vec<u8> {
        String::from_iter(&self.0).into_bytes()
    }

    fn merge(&mut self, other: Tags) {
        self.0.extend(other.0);
    }
}

#[tokio::test]
async fn modify_merges_siblings_and_skips_unchanged_value() {
    let (_node, client) = start_node().await;
    assert_eq!(client.get("a").await.unwrap().merged::<Tags>().unwrap(), None);
    for tag in ["x", "y"] {
        client.put("a", tag).context(WriteMode::Sibling).await.unwrap();
    }
    let tags = client.modify("a", |tags: &mut Tags| tags.0.extend(['z'])).await.unwrap();
    assert_eq!(tags, Tags(BTreeSet::from(['x', 'y', 'z'])));
    assert_eq!(value(&client, "a").await, Some(b"xyz".to_vec()));

    let before = client.get("a").await.unwrap();
    client.modify("a", |tags: &mut Tags| tags.0.extend(['x'])).await.unwrap();
    assert_eq!(client.get("a").await.unwrap().siblings(), before.siblings());
}

#[tokio::test]
async fn undecodable_value_is_reported_and_preserved() {
    let (_node, client) = start_node().await;
    client.put("a", vec![0xff]).await.unwrap();
    let error = client.modify("a", |tags: &mut Tags| tags.0.clear()).await.unwrap_err();
    assert!(error.to_string().starts_with("a value of key \"a\" cannot be decoded: invalid utf-8"), "{error}");
    assert!(!error.may_have_written());
    assert_eq!(value(&client, "a").await, Some(vec![0xff]));
}

#[tokio::test]
async fn update_preserves_latest_expiry_by_default() {
    let (_node, client) = start_node().await;
    let hour = Duration::from_secs(3_600);
    let expiry = async || client.get("a").await.unwrap().siblings()[0].expires_at;
    let later = client.put("a", "x").ttl(2 * hour).await.unwrap().expires_at;
    client.put("a", "y").context(WriteMode::Sibling).ttl(hour).await.unwrap();

    client.modify("a", |tags: &mut Tags| tags.0.extend(['z'])).await.unwrap();
    assert_eq!(expiry().await, later);
    client.update("a", |_| Change::Put("1".into())).await.unwrap();
    assert_eq!(expiry().await, later);

    client.update("a", |_| Change::PutWithTtl("2".into(), Some(3 * hour))).await.unwrap();
    assert!(expiry().await > later);
    client.update("a", |_| Change::PutWithTtl("3".into(), None)).await.unwrap();
    assert_eq!(expiry().await, None);

    client.put("a", "y").context(WriteMode::Sibling).ttl(hour).await.unwrap();
    client.update("a", |_| Change::Put("4".into())).await.unwrap();
    assert_eq!(expiry().await, None, "one sibling never expired");
}

#[tokio::test]
async fn update_of_expired_value_writes_nothing() {
    let (node, client) = start_node().await;
    let expires_at = client.put("a", "1").ttl(Duration::from_secs(3_600)).await.unwrap().expires_at.unwrap();
    node.inject(Fault::None).await;
    node.inject(Fault::Reject(ServerError::AlreadyExpired { expires_at, now: expires_at })).await;
    assert_eq!(client.update("a", |_| Change::Put("2".into())).await, Ok(None));
}

#[tokio::test]
async fn update_does_not_replace_fields() {
    let (_node, client) = start_node().await;
    client.put("k", "v1").await.unwrap();
    client.patch("k", Patch::new().add("logins", 41)).await.unwrap();
    for change in [Change::Put("v2".into()), Change::PutWithTtl("v2".into(), None)] {
        assert!(matches!(client.update("k", |_| change.clone()).await, Err(Error::Undecodable { .. })));
    }
    assert_eq!(client.update("k", |_| Change::Keep).await, Ok(None));
    assert_eq!(client.get("k").await.unwrap().counters()["logins"], 41);
    client.update("k", |_| Change::Delete).await.unwrap();
    assert!(client.get("k").await.unwrap().is_absent());
}

#[tokio::test]
async fn update_does_not_replace_values_that_it_has_not_looked_at() {
    let (_node, client) = start_node().await;
    let append = |entry: &Entry| Change::Put([entry.latest().unwrap().value.as_bytes(), b"!"].concat().into());
    for value in ["a", "a"] {
        client.put("k", value).context(WriteMode::Sibling).await.unwrap();
    }
    client.update("k", append).await.expect("equal siblings hide nothing");
    client.put("k", "b").context(WriteMode::Sibling).await.unwrap();
    let before = client.get("k").await.unwrap();

    let delete_if_empty = |entry: &Entry| match entry.clone().value().unwrap_or_default() {
        None if entry.expires_at().is_none() && entry.counters().is_empty() => Change::Delete,
        _ => Change::Keep,
    };
    for result in [client.update("k", append).await, client.update("k", delete_if_empty).await] {
        assert!(matches!(result, Err(Error::Siblings { count: 2, .. })), "{result:?}");
    }
    assert_eq!(client.update("k", |entry| entry.latest().map_or(Change::Delete, |_| Change::Keep)).await, Ok(None));
    assert_eq!(client.get("k").await.unwrap().siblings(), before.siblings());

    client.update("k", |entry| if entry.siblings().len() == 2 { append(entry) } else { Change::Keep }).await.unwrap();
    assert_eq!(client.get("k").await.unwrap().siblings().len(), 1);
}
