//! A TCP load balancer without health checks.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;

/// Forwards each connection to the next of `servers`, and closes it if that server is down. Returns its own address, at
/// which it listens until the test process exits.
pub fn start(servers: Vec<String>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("an address").to_string();
    thread::spawn(move || {
        for (client, server) in listener.incoming().flatten().zip(servers.iter().cycle()) {
            let Ok(server) = TcpStream::connect(server) else { continue };
            for (from, to) in [(&client, &server), (&server, &client)] {
                let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().expect("a second handle"));
                thread::spawn(move || {
                    drop(to.set_nodelay(true));
                    drop(std::io::copy(&mut from, &mut to));
                    drop(to.shutdown(Shutdown::Both));
                });
            }
        }
    });
    address
}
