//! Certificates and CAs near their end.

use std::fs;

use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use serde_json::Value;
use time::{Duration, OffsetDateTime};

use super::cluster::{ALT_NAME, SecureCluster};
use crate::support::{run, wait_for};

/// A certificate for 127.0.0.1 whose life began `age` ago, and ends after `left`.
fn params(name: &str, age: Duration, left: Duration) -> CertificateParams {
    let now = OffsetDateTime::UNIX_EPOCH + std::time::Duration::from_millis(restante_runtime::unix_millis());
    let mut params = CertificateParams::new(["127.0.0.1".to_owned(), ALT_NAME.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.not_before = now - age;
    params.not_after = now + left;
    params
}

/// A CA in the last week of its year.
fn old_ca(name: &str) -> CertificateParams {
    let mut params = params(name, Duration::days(358), Duration::days(7));
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

/// The default curve of rcgen makes handshakes slow.
fn new_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
}

fn server_ca(cluster: &SecureCluster) -> Issuer<'static, KeyPair> {
    let signer = cluster.read("ca-keys/server-ca.pem");
    let (key, certificate) = signer.split_at(signer.find("-----BEGIN CERTIFICATE").unwrap());
    Issuer::from_ca_cert_pem(certificate, KeyPair::from_pem(key).unwrap()).unwrap()
}

/// Gives `server` a certificate, followed by `chain`.
fn install(cluster: &SecureCluster, server: &str, leaf: &CertificateParams, issuer: &Issuer<'_, KeyPair>, chain: &str) {
    let key = new_key();
    let certificate = leaf.signed_by(&key, issuer).unwrap().pem();
    fs::write(cluster.path(&format!("servers/{server}/server.key")), key.serialize_pem()).unwrap();
    fs::write(cluster.path(&format!("servers/{server}/server.pem")), certificate + chain).unwrap();
}

/// Waits until the problems about certificates are those that start with `statements`.
#[track_caller]
fn wait_for_problems(cluster: &SecureCluster, statements: &[&str]) {
    wait_for(&format!("the problems {statements:?}"), || {
        let status: Value = serde_json::from_str(&cluster.run("status --json").stdout).ok()?;
        let problems = status["problems"].as_array()?.iter().filter(|it| it["code"] == "certificate_expiring");
        let messages = Vec::from_iter(problems.filter_map(|it| it["message"].as_str()));
        let is_listed = |statement: &&str| messages.iter().any(|message| message.starts_with(statement));
        let health = if statements.is_empty() { "healthy" } else { "degraded" };
        (messages.len() == statements.len() && statements.iter().all(is_listed) && status["health"] == health)
            .then_some(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn every_certificate_near_its_end_is_reported_until_it_is_replaced() {
    let mut cluster = SecureCluster::init(3);
    let ca = server_ca(&cluster);
    let short_lived = params("short", Duration::hours(16), Duration::hours(8));
    install(&cluster, "a", &short_lived, &ca, "");
    install(&cluster, "b", &params("b", Duration::days(345), Duration::days(20)), &ca, "");
    // This leaf ends before its intermediate CA, and must not hide it.
    let key = new_key();
    let chain = old_ca("middle").signed_by(&key, &ca).unwrap().pem();
    install(&cluster, "c", &short_lived, &Issuer::new(old_ca("middle"), key), &chain);
    let bundles = ["servers/b/client-ca.pem", "servers/c/server-ca.pem"].map(|file| (file, cluster.read(file)));
    for (file, trusted) in &bundles {
        let old = old_ca(file).self_signed(&new_key()).unwrap().pem();
        fs::write(cluster.path(file), old + trusted).unwrap();
    }
    cluster.start_all("");
    wait_for_problems(
        &cluster,
        &[
            "the TLS certificate of b expires soon: CN=b in ",
            "an intermediate CA certificate of c expires soon: CN=middle in ",
            "a CA certificate that b trusts for clients expires soon",
            "a CA certificate that c trusts for servers expires soon",
        ],
    );
    cluster.wait_for_log("c", "a TLS certificate expires soon");
    assert!(!cluster.log("a").contains("expires soon"), "{}", cluster.log("a"));
    let metrics = cluster.get(ALT_NAME, "/metrics").await;
    assert!(metrics.contains("restante_tls_certificate_expiring{role=\"server\"} 0"), "{metrics}");

    for (file, trusted) in bundles {
        fs::write(cluster.path(file), trusted).unwrap();
    }
    cluster.run("cert issue server b").ok();
    cluster.run("cert issue server c").ok();
    wait_for_problems(&cluster, &[]);
}

#[test]
fn health_check_fails_while_the_certificate_is_expired() {
    let mut cluster = SecureCluster::init(1);
    install(&cluster, "a", &params("a", Duration::days(366), Duration::days(-1)), &server_ca(&cluster), "");
    cluster.start_server("a", "");
    let health = |flags: &str| cluster.run(&format!("health --address {} {flags}", cluster.addresses["a"]));
    wait_for("the server to answer", || (health("--live").code == 0).then_some(()));
    health("").fails(1, "its TLS certificate has expired");
    cluster.run("cert issue server a").ok();
    wait_for("the renewal", || (health("--ready").code == 0).then_some(()));
}

#[test]
fn health_check_ignores_an_expired_certificate_that_no_client_needs() {
    let mut cluster = SecureCluster::init(1);
    let unused = params("unused", Duration::days(366), Duration::days(-1)).self_signed(&new_key()).unwrap().pem();
    install(&cluster, "a", &params("a", Duration::days(1), Duration::days(365)), &server_ca(&cluster), &unused);
    cluster.start_server("a", "");
    let health = format!("health --ready --address {}", cluster.addresses["a"]);
    wait_for("a healthy server", || (cluster.run(&health).code == 0).then_some(()));
}

#[test]
fn other_servers_report_a_certificate_that_expires_in_use() {
    let cluster = SecureCluster::start(3, "");
    cluster.run("cert issue server b --valid-for 10s").ok();
    wait_for("the problem", || {
        let line = format!("status --json --ca restante-cluster/server-ca.pem --servers {}", cluster.addresses["a"]);
        let status = run(cluster.command(&line).env("RESTANTE_TOKEN", cluster.admin_token()));
        let status: Value = serde_json::from_str(&status.stdout).ok()?;
        let is_reported = |it: &Value| it["code"] == "certificate_expired" && it["server"] == "b";
        status["problems"].as_array()?.iter().any(is_reported).then_some(())
    });
}
