//! Resolves the DNS names of nodes in the background.
//!
//! A lookup can block for minutes when the name server is down. Each name therefore has its own thread, which never
//! blocks the control thread, startup or shutdown.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The result of resolving one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lookup {
    /// The name, as `HOST:PORT`.
    pub name: String,
    /// The result of the last successful lookup.
    pub addresses: Vec<SocketAddr>,
    /// The error of the last lookup, if it failed.
    pub error: Option<String>,
    /// Whether at least one lookup has finished.
    is_done: bool,
}

impl Lookup {
    /// Explains why the addresses may have passed to another host, as happens when pods restart: the name has stopped
    /// resolving, or another name in `all` resolves to the same addresses.
    pub(crate) fn describe_staleness(&self, all: &[Lookup]) -> Option<String> {
        if self.error.is_some() {
            return self.error.clone();
        }
        let is_resolved_name =
            |lookup: &Lookup| !lookup.addresses.is_empty() && lookup.name.parse::<SocketAddr>().is_err();
        if !is_resolved_name(self) {
            return None;
        }
        let mut others = all.iter().filter(|other| other.name != self.name && is_resolved_name(other));
        let twin = others.find(|other| other.addresses == self.addresses)?;
        Some(format!("same address as {}: a DNS record is outdated, or a node is listed twice", twin.name))
    }
}

impl From<SocketAddr> for Lookup {
    fn from(address: SocketAddr) -> Lookup {
        Lookup { name: address.to_string(), addresses: vec![address], error: None, is_done: true }
    }
}

/// A list of names that can be resolved repeatedly. Results keep the order of the names.
#[derive(Debug)]
pub struct Resolver(Vec<Entry>);

#[derive(Debug)]
struct Entry {
    result: watch::Receiver<Lookup>,
    /// Triggers the next lookup; dropping it stops the thread. `None` if the name is a literal address.
    refresh: Option<flume::Sender<()>>,
}

impl Resolver {
    /// Starts resolving all names. Literal addresses are available immediately.
    pub(crate) fn start(names: &[String]) -> io::Result<Resolver> {
        Ok(Resolver(names.iter().map(|name| Entry::start(name)).collect::<io::Result<_>>()?))
    }

    /// Triggers another lookup of every name, without waiting for it.
    pub(crate) fn refresh(&self) {
        for refresh in self.0.iter().filter_map(|entry| entry.refresh.as_ref()) {
            // A full channel means that a lookup is already queued.
            let _ = refresh.try_send(());
        }
    }

    /// Waits until every name has been looked up once, for at most `timeout`.
    pub(crate) async fn wait_for_first_results(&mut self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        for entry in &mut self.0 {
            // A slower lookup continues in the background.
            let _ = timeout_at(deadline, entry.result.wait_for(|lookup| lookup.is_done)).await;
        }
    }

    pub(crate) fn results(&self) -> impl Iterator<Item = Lookup> {
        self.0.iter().map(|entry| entry.result.borrow().clone())
    }

    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.results().flat_map(|lookup| lookup.addresses).collect()
    }

    /// Returns `preferred` if it is among the results, or else an address of the same family, or else any address. This
    /// keeps the choice stable when DNS returns several addresses in varying order.
    pub(crate) fn pick_address(&self, preferred: SocketAddr) -> Option<SocketAddr> {
        let distance = |address: &SocketAddr| (*address != preferred, address.is_ipv4() != preferred.is_ipv4());
        self.addresses().into_iter().min_by_key(distance)
    }
}

impl Entry {
    fn start(name: &str) -> io::Result<Entry> {
        if let Ok(address) = name.parse::<SocketAddr>() {
            return Ok(Entry { result: watch::channel(address.into()).1, refresh: None });
        }
        let name = name.to_owned();
        let pending = Lookup { name: name.clone(), addresses: vec![], error: None, is_done: false };
        let (sender, result) = watch::channel(pending);
        let (refresh, refresh_requests) = flume::bounded(1);
        std::thread::Builder::new().name("dns".to_owned()).spawn(move || {
            loop {
                let resolved = name.to_socket_addrs().map(Iterator::collect::<Vec<_>>);
                sender.send_modify(|lookup| {
                    lookup.is_done = true;
                    match resolved {
                        Ok(addresses) if addresses.is_empty() => {
                            lookup.error = Some("the host name does not resolve".to_owned())
                        }
                        Ok(addresses) => {
                            lookup.addresses = addresses;
                            lookup.error = None;
                        }
                        Err(error) => lookup.error = Some(error.to_string()),
                    }
                });
                if refresh_requests.recv().is_err() {
                    return;
                }
            }
        })?;
        Ok(Entry { result, refresh: Some(refresh) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_address_is_stale() {
        let address: SocketAddr = ([10, 0, 0, 1], 7_600).into();
        let named = |name: &str| Lookup { name: name.to_owned(), ..Lookup::from(address) };
        let (n1, n2, literal) = (named("n1:7600"), named("n2:7600"), Lookup::from(address));
        assert_eq!(n1.describe_staleness(&[n1.clone(), literal.clone()]), None);

        let all = [n1.clone(), n2, literal.clone()];
        assert!(n1.describe_staleness(&all).unwrap().starts_with("same address as n2:7600"));
        assert_eq!(literal.describe_staleness(&all), None);

        let gone = Lookup { error: Some("no such host".to_owned()), ..n1 };
        assert_eq!(gone.describe_staleness(&[]).as_deref(), Some("no such host"));
    }

    #[tokio::test]
    async fn resolves_addresses_immediately_and_names_later() {
        // The system resolver rejects the empty label without querying a name server, which might be slow or resolve
        // every name. `127.1` is not a literal to Rust, so it exercises the resolver, and unlike `localhost` it needs
        // no /etc/hosts.
        let names = ["10.0.0.5:7600", "127.1:7600", "nobody..invalid:7600"].map(str::to_owned);
        let mut resolver = Resolver::start(&names).unwrap();
        assert_eq!(resolver.results().next().unwrap().addresses, [SocketAddr::from(([10, 0, 0, 5], 7600))]);
        resolver.wait_for_first_results(Duration::from_secs(60)).await;
        let results: Vec<Lookup> = resolver.results().collect();
        assert!(results[1].addresses.iter().all(|address| address.ip().is_loopback()) && results[1].error.is_none());
        assert!(results[2].addresses.is_empty() && results[2].error.is_some());
        assert_eq!(resolver.addresses().len(), 1 + results[1].addresses.len());
    }

    #[test]
    fn closest_address_prefers_the_current_one() {
        let names = ["10.0.0.5:1", "[::1]:1", "10.0.0.6:1"].map(str::to_owned);
        let resolver = Resolver::start(&names).unwrap();
        let closest = |address: &str| resolver.pick_address(address.parse().unwrap()).unwrap().to_string();
        assert_eq!(["10.0.0.6:1", "10.0.0.7:1", "[::2]:1"].map(closest), ["10.0.0.6:1", "10.0.0.5:1", "[::1]:1"]);
        assert!(Resolver::start(&[]).unwrap().pick_address(([10, 0, 0, 5], 1).into()).is_none());
    }
}
