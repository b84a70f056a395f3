//! A TCP load balancer without health checks.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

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
