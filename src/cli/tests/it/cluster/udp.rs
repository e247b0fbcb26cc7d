//! Nodes that others can reach only through TCP, like containers without a published UDP port.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use sloop_cluster::addrs::NodeAddrs;

use super::{agree, flags, pass, secret, together};
use crate::harness::{NodeBuilder, eventually};
use crate::timing::Timing;

const WARNING: &str = "UDP to a member is blocked";

/// Forwards TCP connections from one address to another, and no UDP packets.
#[expect(clippy::disallowed_methods, reason = "threads forward connections until the test process ends")]
fn publish(from: SocketAddr, to: SocketAddr) {
    let listener = TcpListener::bind(from).expect("the address is free");
    std::thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(to) else { continue };
            for (mut read, mut write) in [(&near, &far), (&far, &near)].map(|(one, other)| {
                (one.try_clone().expect("a descriptor is free"), other.try_clone().expect("a descriptor is free"))
            }) {
                std::thread::spawn(move || {
                    // If one end closes the connection, close the other end, too.
                    let _ = io::copy(&mut read, &mut write);
                    let _ = write.shutdown(Shutdown::Write);
                });
            }
        }
    });
}

#[test]
#[ignore = "slow"]
fn without_udp_nodes_form_a_cluster_over_tcp_and_log_a_warning() {
    run_without_udp(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn without_udp_nodes_warn_promptly_and_suspect_nobody() {
    run_without_udp(Timing::Checked);
}

fn run_without_udp(timing: Timing) {
    let (builders, secret) = ([NodeBuilder::new(), NodeBuilder::new(), NodeBuilder::new()], secret());
    let places = [(); 3].map(|()| NodeAddrs::find().unwrap());
    places.iter().for_each(|place| publish(place.proxy(), place.node()));
    let join = places.map(|place| place.proxy().to_string()).join(",");
    let nodes = together(|at| {
        let place = places[at];
        let (name, listen, http) = (format!("n{at}"), place.node().to_string(), place.http().to_string());
        let advertise = place.proxy().to_string();
        let own = ["--http", &http, "--advertise", &advertise];
        builders[at].start_with(&[&flags(&name, &listen, &join, &secret)[..], &own].concat())
    });
    eventually("all agree", || agree(&nodes.each_ref(), 3.0));
    match timing {
        Timing::Checked => {
            pass(Duration::from_secs(6));
            assert!(agree(&nodes.each_ref(), 3.0), "the nodes still agree after some seconds");
        }
        Timing::Unchecked => {
            // A node warns after three seconds without UDP.
            for node in &nodes {
                node.wait_for_log(WARNING);
            }
            eventually("the nodes still agree", || agree(&nodes.each_ref(), 3.0));
        }
    }
    for node in nodes {
        let stderr = node.terminate().stderr;
        assert!(stderr.contains(WARNING), "{stderr}");
    }
}
