//! TLS, mutual TLS between servers, and the commands that set them up.

pub mod cluster;
mod expiry;
mod listeners;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose as Usage, Issuer, KeyPair};
use restante_client::{Client, Error};
use restante_proto::PEER_MAGIC;
use restante_runtime::tls::{CertificateProblem, ClientTls, TlsError};
use serde_json::Value;

use self::cluster::{ALT_NAME, SecureCluster, exchange};
use crate::support::traffic::{Plan, Traffic};
use crate::support::{Cluster, TIMEOUT, free_ports, run, wait_for};

const EXIT_USAGE: i32 = 2;
const EXIT_UNAUTHENTICATED: i32 = 11;
const EXIT_TLS: i32 = 13;

/// Writes `STEM.pem` and `STEM.key`: a certificate for `admin` and 127.0.0.1 that `restante cert` would not issue.
fn issue(cluster: &SecureCluster, ca: &str, stem: &str, usages: &[Usage], expires_in_year: i32) {
    let signer = cluster.read(&format!("ca-keys/{ca}-ca.pem"));
    let (ca_key, ca_certificate) = signer.split_at(signer.find("-----BEGIN CERTIFICATE").unwrap());
    let issuer = Issuer::from_ca_cert_pem(ca_certificate, KeyPair::from_pem(ca_key).unwrap()).unwrap();
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let key = KeyPair::generate().unwrap();
    params.distinguished_name.push(DnType::CommonName, "admin");
    params.extended_key_usages = usages.to_vec();
    params.not_after = rcgen::date_time_ymd(expires_in_year, 1, 1);
    fs::write(cluster.path(&format!("{stem}.pem")), params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
    fs::write(cluster.path(&format!("{stem}.key")), key.serialize_pem()).unwrap();
}

fn identity(cluster: &SecureCluster, stem: &str) -> ClientTls {
    cluster.tls().identity_files(cluster.path(&format!("{stem}.pem")), cluster.path(&format!("{stem}.key")))
}

/// Returns why a client with `tls` cannot connect.
async fn tls_error(cluster: &SecureCluster, tls: ClientTls) -> TlsError {
    let mut settings = cluster.settings();
    settings.tls = Some(tls);
    settings.timeout = TIMEOUT;
    match Client::connect_with(settings).await {
        Err(Error::Tls { error, .. }) => error,
        other => panic!("expected a TLS error, got {:?}", other.map(drop)),
    }
}

/// Returns ports whose successors are reserved as well, for `--peer-port-offset 1`.
fn port_pairs(count: usize) -> Vec<u16> {
    let pairs = std::iter::repeat_with(|| free_ports(2)).filter(|ports| ports[0] + 1 == ports[1]);
    pairs.map(|ports| ports[0]).take(count).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn init_sets_up_a_working_cluster() {
    let mut cluster = SecureCluster::init(3);
    let mode = |path: &str| fs::metadata(cluster.path(path)).unwrap().permissions().mode() & 0o777;
    let private =
        ["admin.toml", "metrics.token", "ca-keys/server-ca.pem", "ca-keys/client-ca.pem", "servers/a/server.key"];
    assert_eq!((mode(""), private.map(mode)), (0o700, [0o600; 5]));
    let token = cluster.admin_token();
    cluster.run("init --servers x=localhost").fails(6, "is not empty");
    assert_eq!(cluster.admin_token(), token);

    cluster.start_server("a", "--audit-log restante-cluster/audit.jsonl");
    cluster.start_server("b", "");
    cluster.start_server("c", "");
    cluster.wait_until_ready();
    cluster.run("register alice bob").ok();
    cluster.run("send --from alice --to bob hello").ok();
    assert!(cluster.run("consume bob --count 1").ok().contains("hello"));
    cluster.run_as_stranger("clients --ca restante-cluster/server-ca.pem").fails(EXIT_UNAUTHENTICATED, "credentials");

    cluster.run("user create ann").ok();
    cluster.run("cert issue client ann").ok();
    let as_ann = "--cert restante-cluster/clients/ann.pem --cert-key restante-cluster/clients/ann.key";
    assert!(
        cluster
            .run_as_stranger(&format!("auth whoami --ca restante-cluster/server-ca.pem {as_ann}"))
            .ok()
            .contains("ann")
    );
    let whoami = format!("auth whoami --ca restante-cluster/server-ca.pem {as_ann}");
    cluster.run("user delete ann --yes").ok();
    cluster.run("user create ann").ok();
    // A server accepts a credential from its own copy of the state, which may lag.
    wait_for("the old certificate to be rejected", || {
        cluster.run_as_stranger(&whoami).stderr.contains("deleted user").then_some(())
    });
    cluster.run("cert issue client ann").ok();
    cluster.run_as_stranger(&whoami).ok();
    let audit: Vec<Value> =
        cluster.read("audit.jsonl").lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(audit.iter().any(|event| event.to_string().contains("ann")), "{audit:#?}");

    let metrics = cluster.get(ALT_NAME, "/metrics").await;
    assert!(metrics.contains("restante_tls_certificate_expiry_timestamp_seconds{role=\"peer_ca\"}"), "{metrics}");
    let config = "servers/a/restante.toml";
    let shown = cluster.run(&format!("config show --config restante-cluster/{config}")).ok();
    assert!(shown.contains("restante-cluster/servers/a/server.key") && shown.contains("<hidden>"), "{shown}");
    let mistake = cluster.try_to_serve("a", &format!("--admin-token-hash {token}")).fails(EXIT_USAGE, "hexadecimal");
    for text in
        [shown, mistake.stderr, cluster.read(config), cluster.log("a"), cluster.log("b"), cluster.read("audit.jsonl")]
    {
        assert!(!text.contains(&token), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_and_ca_are_replaced_under_traffic() {
    let mut cluster = SecureCluster::start(3, "");
    let old_ca = ClientTls::new().ca_pem(cluster.read("server-ca.pem"));
    let traffic = Traffic::start_with(cluster.settings(), Plan { payload_bytes_max: 1 << 20, ..Plan::default() }).await;
    traffic.wait_for_progress(100);

    let certificate = cluster.read("servers/a/server.pem");
    fs::write(cluster.path("servers/a/server.pem"), &certificate[..certificate.len() / 2]).unwrap();
    cluster.wait_for_log("a", "server.pem contains an incomplete or malformed certificate");
    issue(&cluster, "server", "servers/a/server", &[Usage::ServerAuth], 2001);
    cluster.wait_for_log("a", "server.pem is valid only from");
    assert!(
        cluster.get("localhost", "/health/live").await.starts_with("HTTP/1.1 "),
        "the old certificate stays in use"
    );
    cluster.run("cert issue server a").ok();
    cluster.wait_for_log("a", "reloaded the TLS files");

    let reloads = |name: &str| cluster.log(name).matches("reloaded the TLS files").count();
    let change = |line: &str, names: &[&str]| {
        let before: Vec<usize> = names.iter().map(|name| reloads(name)).collect();
        cluster.run(line).ok();
        wait_for(line, || names.iter().zip(&before).all(|(name, before)| reloads(name) > *before).then_some(()));
        traffic.wait_for_progress(100);
    };
    change("cert rotate-ca server", &cluster.names());
    for name in cluster.names() {
        change(&format!("cert issue server {name}"), &[name]);
    }
    change("cert retire-ca server", &cluster.names());
    assert_eq!(tls_error(&cluster, old_ca).await, TlsError::Untrusted(CertificateProblem::UnknownCa));

    // The clients have to reconnect, and so to read the new CA.
    for name in cluster.names() {
        cluster.kill(name);
        cluster.start_server(name, "");
        cluster.wait_until_ready();
        traffic.wait_for_progress(100);
    }
    traffic.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn both_sides_name_the_cause_of_a_failed_handshake() {
    let mut cluster = SecureCluster::start(1, "");
    cluster.run_as_stranger("clients --ca restante-cluster/client-ca.pem").fails(EXIT_TLS, "signed by an unknown CA");
    cluster.wait_for_log("a", "rejected our TLS certificate, which is signed by an unknown CA");

    let error = tls_error(&cluster, cluster.tls().server_name("other.example.org")).await.to_string();
    assert!(error.contains("not valid for the host name other.example.org, but for 127.0.0.1, localhost"), "{error}");
    cluster.wait_for_log("a", "not valid for the host name that was dialed");

    issue(&cluster, "server", "foreign", &[Usage::ClientAuth], 4000);
    assert_eq!(
        tls_error(&cluster, identity(&cluster, "foreign")).await,
        TlsError::Rejected(CertificateProblem::UnknownCa)
    );
    cluster.wait_for_log("a", "its TLS certificate is signed by an unknown CA");

    issue(&cluster, "client", "expired", &[Usage::ClientAuth], 2001);
    let expired = TlsError::Rejected(CertificateProblem::Expired(None));
    assert_eq!(tls_error(&cluster, identity(&cluster, "expired")).await, expired);
    cluster.wait_for_log("a", "its TLS certificate expired on Jan  1 00:00:00 2001");
    cluster.wait_for_log("a", "correct the clock (subject: ");

    cluster.run_as_stranger("clients").fails(EXIT_TLS, "requires TLS");
    let response = exchange(&cluster.addresses["a"], None, b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
    assert!(response.starts_with("HTTP/1.1 400 ") && response.contains("use https://"), "{response}");
    cluster.wait_for_log("a", "plain text on a TLS port");

    cluster.kill("a");
    issue(&cluster, "server", "servers/a/server", &[Usage::ServerAuth], 2001);
    cluster.start_server("a", "");
    cluster.wait_for_log("a", "a TLS certificate has expired");
    cluster.run("clients").fails(EXIT_TLS, "expired on Jan  1 00:00:00 2001");
    cluster.wait_for_log("a", "rejected our TLS certificate, which has expired");

    cluster.kill("a");
    cluster.remove_settings("a", &["tls-", "peer-ca", "client-ca"]);
    cluster.start_server("a", "");
    cluster.run("clients").fails(EXIT_TLS, "does not use TLS");
    cluster.wait_for_log("a", "TLS on a plain-text port");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_server_certificate_opens_the_peer_protocol() {
    let mut cluster = SecureCluster::start(1, "");
    cluster.run("cert issue client admin").ok();
    for tls in [None, Some(cluster.tls()), Some(identity(&cluster, "clients/admin"))] {
        let answer = exchange(&cluster.addresses["a"], tls, &PEER_MAGIC).await.unwrap();
        assert!(answer.contains("requires mutual TLS with a server certificate"), "{answer}");
    }

    // The new server has a certificate from the clients' CA, which even claims to be a server's.
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    cluster.run(&format!("cert issue server d={address}")).ok();
    issue(&cluster, "client", "servers/d/server", &[Usage::ServerAuth, Usage::ClientAuth], 4000);
    fs::write(cluster.path("both.pem"), cluster.read("server-ca.pem") + &cluster.read("client-ca.pem")).unwrap();
    cluster.remove_settings("d", &["client-ca"]);
    cluster.start_server("d", "--peer-ca restante-cluster/both.pem");
    cluster.wait_for_log("d", "rejected our TLS certificate, which is signed by an unknown CA");
    cluster.wait_for_log("a", "its TLS certificate is signed by an unknown CA");

    cluster.kill("d");
    cluster.run("cert issue server d").ok();
    cluster.start_server("d", "");
    cluster.run(&format!("server add d={address}")).ok();
    cluster.addresses.insert("d", address);
    cluster.wait_until_ready();
}

#[test]
fn certificate_of_a_removed_server_is_rejected_unless_a_member_uses_it() {
    let mut cluster = SecureCluster::start(3, "");
    let lend = |cluster: &SecureCluster, owner: &str| {
        for file in ["server.pem", "server.key"] {
            fs::copy(cluster.path(&format!("servers/{owner}/{file}")), cluster.path(&format!("servers/d/{file}")))
                .unwrap();
        }
    };
    cluster.wait_for_log("c", "has recorded the key");
    cluster.run("server remove c --yes").ok();
    cluster.wait_for_log("c", "removed from the cluster");
    cluster.addresses.remove("c");

    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    cluster.run(&format!("cert issue server d={address}")).ok();
    lend(&cluster, "c");
    cluster.start_server("d", "");
    cluster.wait_for_log("d", "the certificate belongs to server c, which was removed");

    cluster.kill("d");
    lend(&cluster, "b");
    cluster.start_server("d", "");
    cluster.run(&format!("server add d={address}")).ok();
    cluster.addresses.insert("d", address);
    cluster.wait_until_ready();
    cluster.wait_for_log("d", "has recorded the key");
    cluster.run("server remove d --yes").ok();
    cluster.addresses.remove("d");
    cluster.wait_for_log("a", "the certificate of the removed server d still gives full access");
    assert!(!cluster.log("a").contains("the certificate of the removed server c"));
    cluster.stop("b");
    cluster.start_server("b", "");
    cluster.wait_until_ready();
}

#[tokio::test(flavor = "multi_thread")]
async fn retiring_a_ca_closes_the_connections_that_it_authenticated() {
    let cluster = SecureCluster::start(1, "");
    cluster.run("cert issue client admin").ok();
    let mut settings = cluster.settings();
    settings.tls = Some(identity(&cluster, "clients/admin"));
    settings.credentials = None;
    let client = Client::connect_with(settings).await.unwrap();
    cluster.run("cert rotate-ca client").ok();
    cluster.wait_for_log("a", "reloaded the TLS files");
    client.clients().await.unwrap();
    cluster.run("cert retire-ca client").ok();
    cluster.wait_for_log("a", "CA is no longer trusted");
    let error = client.clients().await.unwrap_err().to_string();
    assert!(error.contains("signed by an unknown CA"), "{error}");
}

#[test]
fn unusable_certificates_stop_a_server_from_starting() {
    let cluster = SecureCluster::init(2);
    let refuses = |flags: &str, text: &str| {
        cluster.try_to_serve("a", &flags.replace('@', "restante-cluster/")).fails(EXIT_USAGE, text);
    };
    refuses("--client-ca @server-ca.pem", "use separate CAs");
    refuses("--tls-key @servers/b/server.key", "is not the key of the first certificate");
    refuses("--tls-cert @missing.pem", "cannot read restante-cluster/missing.pem");
    refuses("--tls-key @server-ca.pem", "no complete, unencrypted private key");
    for usages in [&[][..], &[Usage::ClientAuth]] {
        issue(&cluster, "server", "peer", usages, 4000);
        refuses("--peer-cert @peer.pem --peer-key @peer.key", "wrong extended key usage");
    }
    cluster.remove_settings("a", &["peer-ca"]);
    refuses("", "without --peer-ca");
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_port_separates_servers_from_clients_behind_a_proxy() {
    let ports = port_pairs(3);
    let mut cluster = SecureCluster::init_at(ports.iter().map(|port| format!("127.0.0.1:{port}")).collect());
    for name in cluster.names() {
        cluster.remove_settings(name, &["tls-", "client-ca"]);
        let stem = format!("restante-cluster/servers/{name}/server");
        cluster.start_server(
            name,
            &format!("--tls-by-proxy --peer-port-offset 1 --peer-cert {stem}.pem --peer-key {stem}.key"),
        );
    }
    fs::write(cluster.path("token"), cluster.admin_token()).unwrap();
    fs::set_permissions(cluster.path("token"), fs::Permissions::from_mode(0o600)).unwrap();
    let register = "register alice --token-file restante-cluster/token";
    wait_for("a registration", || (cluster.run_as_stranger(register).code == 0).then_some(()));

    let answer = exchange(&cluster.addresses["a"], None, &PEER_MAGIC).await.unwrap();
    assert!(answer.contains("served only on the peer port"), "{answer}");
    let peer_port = format!("127.0.0.1:{}", ports[0] + 1);
    let answer = exchange(&peer_port, None, b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    assert!(answer.contains("for other servers only"), "{answer}");
    let error = exchange(&peer_port, Some(cluster.tls()), &PEER_MAGIC).await.unwrap_err();
    assert_eq!(TlsError::of(&error), Some(&TlsError::CertificateRequired), "{error}");
    cluster.wait_for_log("a", "presented no TLS certificate");
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_connections_take_no_slots_from_clients() {
    let cluster = SecureCluster::start(1, "--connections 8");
    let before = Client::connect_with(cluster.settings()).await.unwrap();
    let mut idle: Vec<TcpStream> = (0..200).map(|_| TcpStream::connect(&cluster.addresses["a"]).unwrap()).collect();
    // The start of a TLS record keeps each connection in its handshake.
    idle.iter_mut().for_each(|socket| drop(socket.write_all(&[0x16, 3, 1, 1, 0])));
    cluster.run("register alice").ok();
    assert_eq!(before.clients().await.unwrap().len(), 1);
    let metrics = cluster.get("localhost", "/metrics").await;
    assert!(
        metrics.contains("limit=\"connections\"} 0") && !metrics.contains("limit=\"unauthenticated\"} 0"),
        "{metrics}"
    );
    for mut socket in idle {
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let closed = socket.read_to_end(&mut Vec::new());
        assert!(closed.is_ok() || closed.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionReset));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_may_exceed_the_input_budget_of_an_unauthenticated_connection() {
    let cluster = SecureCluster::start(1, "");
    cluster.run("register bob").ok();
    let payload = "x".repeat(1 << 20);
    for (token, status) in [(cluster.admin_token(), "HTTP/1.1 20"), ("wrong".to_owned(), "HTTP/1.1 401")] {
        let request = format!(
            "POST /v1/clients/bob/messages HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\n\
             content-type: text/plain\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{payload}",
            payload.len()
        );
        let response = exchange(&cluster.addresses["a"], Some(cluster.tls()), request.as_bytes()).await.unwrap();
        assert!(response.starts_with(status), "{response}");
    }
}

#[test]
fn lost_admin_credential_is_recovered_through_a_disk() {
    let cluster = SecureCluster::start(3, "");
    cluster.run("auth recover --data restante-cluster").fails(EXIT_USAGE, "not the data directory");
    let recovered = cluster.run("auth recover --config restante-cluster/servers/b/restante.toml --wait 30s");
    assert!(recovered.stderr.contains("is valid now"), "{recovered:#?}");
    let token = recovered.ok().trim().to_owned();
    assert_ne!(token, cluster.admin_token());
    run(cluster.command("user create ann").env("RESTANTE_TOKEN", &token)).ok();
    assert!(!cluster.log("b").contains(&token));
}

#[test]
fn restore_revokes_certificates_that_were_issued_even_after_the_backup() {
    let mut cluster = SecureCluster::start(1, "");
    for line in
        ["user create ann", "backup file", "cert issue client ann", "restore file --data new --revoke-credentials"]
    {
        cluster.run(line).ok();
    }
    let whoami = "auth whoami --ca restante-cluster/server-ca.pem --cert restante-cluster/clients/ann.pem \
                  --cert-key restante-cluster/clients/ann.key";
    cluster.run_as_stranger(whoami).ok();
    cluster.kill("a");
    cluster.start_server("a", "--data new");
    let rejected = cluster.run_as_stranger(whoami);
    assert!(rejected.stderr.contains("revoked by a restore"), "{rejected:#?}");
    cluster.run("cert issue client ann").ok();
    cluster.run_as_stranger(whoami).ok();
}

#[test]
fn security_is_turned_on_one_server_at_a_time() {
    let mut plain = Cluster::start(3);
    plain.run(&["register", "alice", "bob"]).ok();
    plain.run(&["send", "--from", "alice", "--to", "bob", "from before"]).ok();
    let mut secure = SecureCluster::init_at(plain.addresses());
    for (index, name) in secure.names().into_iter().enumerate() {
        plain.stop(index);
        secure.start_server(name, &format!("--data {}", plain.data(index).display()));
        if index == 0 {
            secure.wait_for_log("a", "does not use TLS");
            wait_for("the others to log why", || {
                (plain.log(1) + &plain.log(2)).contains("requires mutual TLS").then_some(())
            });
        }
    }
    secure.wait_until_ready();
    assert!(secure.run("consume bob --count 1").ok().contains("from before"));
}

#[tokio::test]
async fn browser_ca_vouches_only_for_the_names_of_the_servers() {
    let cluster = SecureCluster::start(1, "");
    let connect = async |ca: &str| {
        let tls = ClientTls::new().ca_file(cluster.path(ca));
        exchange(&cluster.addresses["a"], Some(tls), b"GET /health/live HTTP/1.0\r\n\r\n").await
    };
    assert!(connect("browser-ca.pem").await.is_ok());

    // Whoever has the CA's key can issue a certificate for any name.
    for host in ["bank.example.com", "192.0.2.1"] {
        fs::copy(cluster.path("browser-ca.pem"), cluster.path("imported.pem")).unwrap();
        let reloads = || cluster.log("a").matches("reloaded the TLS files").count();
        let before = reloads();
        assert!(cluster.run(&format!("cert issue server a --alt-name {host}")).ok().contains("browser-ca.pem again"));
        wait_for("the reload", || (reloads() > before).then_some(()));
        assert!(connect("imported.pem").await.is_err(), "{host}");
        assert!(connect("server-ca.pem").await.is_ok() && connect("browser-ca.pem").await.is_ok(), "{host}");
    }
}
