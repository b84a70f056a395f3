//! TCP proxies: a load balancer without health checks, and slow links.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// Forwards each connection to the next of `servers`, and closes it if that server is down. Returns its own address, at
/// which it listens until the test process exits.
pub fn start(servers: Vec<String>) -> String {
    slow(servers, u32::MAX)
}

/// Like [`start`], with a limit for each direction of a connection.
pub fn slow(servers: Vec<String>, bytes_per_second: u32) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("an address").to_string();
    thread::spawn(move || {
        for (client, server) in listener.incoming().flatten().zip(servers.iter().cycle()) {
            let Ok(server) = TcpStream::connect(server) else { continue };
            for (from, to) in [(&client, &server), (&server, &client)] {
                let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().expect("a second handle"));
                thread::spawn(move || {
                    drop(to.set_nodelay(true));
                    let mut buffer = [0; 8192];
                    while let Ok(length @ 1..) = from.read(&mut buffer)
                        && to.write_all(&buffer[..length]).is_ok()
                    {
                        thread::sleep(Duration::from_millis(length as u64 * 1000 / u64::from(bytes_per_second)));
                    }
                    drop(to.shutdown(Shutdown::Both));
                });
            }
        }
    });
    address
}

/// Forwards connections to `server` over a link with this round trip, which a new connection also pays for TCP's handshake.
pub fn distant(server: String, round_trip: Duration) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("an address").to_string();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(&server) else { continue };
            let opens_at = Instant::now() + round_trip;
            for (from, to) in [(&client, &server), (&server, &client)] {
                let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().expect("a second handle"));
                let (sender, in_flight) = mpsc::channel();
                thread::spawn(move || {
                    let mut buffer = [0; 8192];
                    while let Ok(length @ 1..) = from.read(&mut buffer) {
                        drop(sender.send((Instant::now().max(opens_at) + round_trip / 2, buffer[..length].to_vec())));
                    }
                });
                thread::spawn(move || {
                    drop(to.set_nodelay(true));
                    for (due, bytes) in in_flight {
                        thread::sleep(due.saturating_duration_since(Instant::now()));
                        drop(to.write_all(&bytes));
                    }
                    drop(to.shutdown(Shutdown::Both));
                });
            }
        }
    });
    address
}
