//! Further listeners, and certificates that `restante init` did not issue.

use std::fs;
use std::path::Path;

use mqtt_proto::v3;
use restante_client::Client;
use restante_proto::PEER_MAGIC;
use restante_runtime::tls::ClientTls;

use super::EXIT_USAGE;
use super::cluster::{SecureCluster, exchange};
use crate::support::free_ports;

/// Runs `restante init`, and puts the certificates of a CA for devices beside its files.
fn init(servers: usize) -> SecureCluster {
    let cluster = SecureCluster::init(servers);
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("crates/runtime/tests/certificates")).unwrap()
    {
        let entry = entry.unwrap();
        fs::copy(entry.path(), cluster.path("").join(entry.file_name())).unwrap();
    }
    cluster
}

fn local(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

/// Whether an MQTT client's CONNECT is accepted.
async fn logs_in(port: u16, tls: Option<&ClientTls>, password: Option<&str>) -> bool {
    let mut connect = v3::Connect::new("".into(), 60);
    connect.username = password.map(|_| "admin".into());
    connect.password = password.map(|password| password.to_owned().into());
    let packet = v3::Packet::from(connect).encode().unwrap();
    let bytes: &[u8] = packet.as_ref();
    let with_disconnect = [bytes, &b"\xe0\x00"[..]].concat();
    exchange(&local(port), tls.cloned(), &with_disconnect).await.is_ok_and(|answer| answer == "\x20\x02\x00\x00")
}

#[tokio::test(flavor = "multi_thread")]
async fn each_listener_has_its_own_protocols_and_logins() {
    let mut cluster = init(1);
    let [plain, as_user, with_password] = <[u16; 3]>::try_from(free_ports(3)).unwrap();
    let tls = "tls-cert = '../../version-3.pem'\ntls-key = '../../leaf.key'\nclient-ca = '../../ca.pem'\n\
               client-crl = '../../empty-crl.pem'\nrequire-certificate = true";
    let config = format!(
        "{}[[listener]]\naddress = {plain}\nprotocols = ['mqtt', 'websocket']\nplaintext = true\n\
         [[listener]]\naddress = {as_user}\n{tls}\ncertificate-as-user = true\n\
         [[listener]]\naddress = {with_password}\n{tls}\n",
        cluster.read("servers/a/restante.toml")
    );
    fs::write(cluster.path("servers/a/restante.toml"), config).unwrap();
    cluster.start_all("");
    cluster.run("user create sensor --role app").ok();
    let token = cluster.admin_token();
    let password = Some(token.as_str());

    assert!(logs_in(plain, None, password).await);
    assert!(!logs_in(plain, None, None).await);
    cluster.wait_for_log("a", "the CONNECT has no password");
    let mut upgrade = tungstenite::ClientRequestBuilder::new(format!("ws://{}/any", local(plain)).parse().unwrap());
    upgrade = upgrade.with_sub_protocol("mqtt");
    assert!(tungstenite::connect(upgrade).is_ok());
    let request = b"GET /health/live HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    assert!(exchange(&local(plain), None, request).await.unwrap().starts_with("HTTP/1.1 400 "));
    assert!(exchange(&local(plain), None, &PEER_MAGIC).await.unwrap().contains("does not serve the peer protocol"));

    let stranger = ClientTls::new().ca_file(cluster.path("ca.pem"));
    let device = |name: &str| stranger.clone().identity_files(cluster.path(name), cluster.path("leaf.key"));
    let sensor = device("version-1.pem");
    let revoked = device("revoked.pem");
    assert!(logs_in(as_user, Some(&sensor), None).await);
    assert!(logs_in(as_user, Some(&sensor), Some("ignored")).await);
    assert!(logs_in(with_password, Some(&sensor), password).await);
    assert!(!logs_in(with_password, Some(&sensor), None).await);
    assert!(!logs_in(with_password, Some(&stranger), password).await);
    cluster.wait_for_log("a", "presented no TLS certificate");
    assert!(!logs_in(as_user, None, password).await);
    cluster.wait_for_log("a", "plain text on a TLS port");
    assert!(!logs_in(as_user, Some(&device("sha1.pem")), None).await);
    cluster.wait_for_log("a", "reissue it with SHA-256");

    assert!(logs_in(as_user, Some(&revoked), None).await);
    fs::rename(cluster.path("crl.pem"), cluster.path("empty-crl.pem")).unwrap();
    cluster.wait_for_log("a", "reloaded the TLS files");
    assert!(!logs_in(as_user, Some(&revoked), None).await);
    assert!(logs_in(as_user, Some(&sensor), None).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn listener_admits_anonymous_clients_as_its_user() {
    let mut cluster = init(1);
    let port = free_ports(1)[0];
    cluster.start_all(&format!("--listener address={port},protocols=mqtt+http,plaintext=true,anonymous-user=guest"));
    assert!(!logs_in(port, None, None).await);
    cluster.wait_for_log("a", "create that user");
    cluster.run("user create guest --role app").ok();
    assert!(logs_in(port, None, None).await);
    assert!(!logs_in(port, None, Some("a wrong password")).await);
    let request = b"GET /v1/queues HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    assert!(exchange(&local(port), None, request).await.unwrap().starts_with("HTTP/1.1 401 "));
    cluster.run("user disable guest").ok();
    assert!(!logs_in(port, None, None).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn own_server_certificate_needs_no_other_option() {
    let mut cluster = init(2);
    cluster.start_server("a", "--tls-cert restante-cluster/version-3.pem --tls-key restante-cluster/leaf.key");
    cluster.start_server("b", "--tls-cert restante-cluster/version-1.pem --tls-key restante-cluster/leaf.key");
    cluster.wait_until_ready();
    cluster.wait_for_log("b", "has X.509 version 1");
    cluster.run(&format!("health --live --address {}", cluster.addresses["b"])).ok();
    Client::connect_with(cluster.settings()).await.unwrap();
    let own_ca = ClientTls::new().ca_file(cluster.path("ca.pem"));
    let request = b"GET /health/live HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    assert!(exchange(&cluster.addresses["a"], Some(own_ca), request).await.unwrap().starts_with("HTTP/1.1 200 "));
}

#[test]
fn ca_of_a_listener_cannot_be_that_of_the_servers() {
    let flags = "--listener address=1,client-ca=restante-cluster/server-ca.pem,require-certificate=true";
    SecureCluster::init(1).try_to_serve("a", flags).fails(EXIT_USAGE, "use separate CAs");
}
