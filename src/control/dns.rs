//! Looks up the addresses of other nodes by their names in DNS.
//!
//! A name server that is down delays a look-up for minutes. So each name has its own thread, and nothing waits for it:
//! not the control thread, not a start, and not a stop.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Result of looking up one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lookup {
    /// The name and its port (`HOST:PORT`).
    pub name: String,
    /// Addresses that were found last. A failed look-up does not change them.
    pub addresses: Vec<SocketAddr>,
    /// Why the last look-up failed.
    pub error: Option<String>,
    /// Whether any look-up has ended.
    is_done: bool,
}

impl From<SocketAddr> for Lookup {
    fn from(address: SocketAddr) -> Lookup {
        Lookup { name: address.to_string(), addresses: vec![address], error: None, is_done: true }
    }
}

/// Names that are looked up repeatedly, in their original order.
#[derive(Debug)]
pub struct Resolver(Vec<Entry>);

#[derive(Debug)]
struct Entry {
    result: watch::Receiver<Lookup>,
    /// Requests the next look-up. The thread ends when the sender is dropped. `None` for an address.
    refresh: Option<flume::Sender<()>>,
}

impl Resolver {
    /// Begins to look up all names. Addresses are known at once.
    pub(crate) fn start(names: &[String]) -> io::Result<Resolver> {
        Ok(Resolver(names.iter().map(|name| Entry::start(name)).collect::<io::Result<_>>()?))
    }

    /// Requests another look-up of all names whose last one has ended. Does not wait.
    pub(crate) fn refresh(&self) {
        for again in self.0.iter().filter_map(|name| name.refresh.as_ref()) {
            // If the channel is full, the next look-up is already requested.
            let _ = again.try_send(());
        }
    }

    /// Waits until each name was looked up once, but no longer than `longest`.
    pub(crate) async fn wait_for_first_results(&mut self, longest: Duration) {
        let until = Instant::now() + longest;
        for name in &mut self.0 {
            // The result of a slower look-up is used later.
            let _ = timeout_at(until, name.result.wait_for(|known| known.is_done)).await;
        }
    }

    pub(crate) fn results(&self) -> impl Iterator<Item = Lookup> {
        self.0.iter().map(|name| name.result.borrow().clone())
    }

    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.results().flat_map(|known| known.addresses).collect()
    }

    /// Returns this address if it is known, or else one of the same family, or any. A name can have several addresses,
    /// in another order each time.
    pub(crate) fn closest_address(&self, like: SocketAddr) -> Option<SocketAddr> {
        let differs = |address: &SocketAddr| (*address != like, address.is_ipv4() != like.is_ipv4());
        self.addresses().into_iter().min_by_key(differs)
    }
}

impl Entry {
    fn start(name: &str) -> io::Result<Entry> {
        if let Ok(address) = name.parse::<SocketAddr>() {
            return Ok(Entry { result: watch::channel(address.into()).1, refresh: None });
        }
        let name = name.to_owned();
        let unknown = Lookup { name: name.clone(), addresses: vec![], error: None, is_done: false };
        let (show, known) = watch::channel(unknown);
        let (again, wanted) = flume::bounded(1);
        let work = move || {
            loop {
                let found = name.to_socket_addrs().map(Iterator::collect::<Vec<_>>);
                show.send_modify(|known| {
                    known.is_done = true;
                    match found {
                        Ok(addresses) if !addresses.is_empty() => {
                            (known.addresses, known.error) = (addresses, None);
                        }
                        Ok(_none) => known.error = Some("the name has no address".to_owned()),
                        Err(error) => known.error = Some(error.to_string()),
                    }
                });
                if wanted.recv().is_err() {
                    return;
                }
            }
        };
        std::thread::Builder::new().name("names".to_owned()).spawn(work)?;
        Ok(Entry { result: known, refresh: Some(again) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn addresses_are_known_at_once_and_names_soon() {
        // The resolver rejects the empty label without asking a name server, which may be slow or answer any name.
        // Only the resolver understands `127.1`, and unlike `localhost` it needs no /etc/hosts.
        let given = ["10.0.0.5:7600", "127.1:7600", "nobody..invalid:7600"].map(str::to_owned);
        let mut names = Resolver::start(&given).unwrap();
        assert_eq!(names.results().next().unwrap().addresses, [SocketAddr::from(([10, 0, 0, 5], 7600))]);
        names.wait_for_first_results(Duration::from_secs(60)).await;
        let known: Vec<Lookup> = names.results().collect();
        assert!(known[1].addresses.iter().all(|address| address.ip().is_loopback()) && known[1].error.is_none());
        assert!(known[2].addresses.is_empty() && known[2].error.is_some());
        assert_eq!(names.addresses().len(), 1 + known[1].addresses.len());
    }

    #[test]
    fn the_current_address_is_kept_if_a_name_has_several() {
        let names = ["10.0.0.5:1", "[::1]:1", "10.0.0.6:1"].map(str::to_owned);
        let like = |address: &str| {
            let names = Resolver::start(&names).unwrap();
            names.closest_address(address.parse().unwrap()).unwrap().to_string()
        };
        assert_eq!(["10.0.0.6:1", "10.0.0.7:1", "[::2]:1"].map(like), ["10.0.0.6:1", "10.0.0.5:1", "[::1]:1"]);
        assert!(Resolver::start(&[]).unwrap().closest_address(([10, 0, 0, 5], 1).into()).is_none());
    }
}
