//! Reloading of changed TLS files, the handshake timeout, and the choice of the cipher.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rcgen::{CertificateParams, KeyPair, SanType, date_time_ymd};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::tls::material::{Material, Texts};
use crate::tls::{Certificates, DAY_S, IdentityFiles, TlsFiles, ending, now_unix_s};

/// Writes a self-signed certificate and its key.
fn write(folder: &Path, role: &str, last_year: i32) {
    let key = KeyPair::generate().unwrap();
    let mut certificate = CertificateParams::new(["node".to_owned()]).unwrap();
    certificate
        .subject_alt_names
        .push(SanType::URI(role.try_into().unwrap()));
    certificate.not_after = date_time_ymd(last_year, 1, 1);
    std::fs::write(folder.join("own"), certificate.self_signed(&key).unwrap().pem()).unwrap();
    std::fs::write(folder.join("key"), key.serialize_pem()).unwrap();
    std::fs::copy(folder.join("own"), folder.join("ca")).unwrap();
}

fn first_files(folder: &Path) -> TlsFiles {
    write(folder, "a:node", 3000);
    let identity = Some(IdentityFiles {
        certificate: folder.join("own"),
        key: folder.join("key"),
    });
    TlsFiles {
        authority: folder.join("ca"),
        identity,
    }
}

fn first(folder: &Path) -> Arc<Certificates> {
    Certificates::read(&first_files(folder)).unwrap()
}

#[test]
fn only_files_that_can_serve_replace_those_in_use() {
    let folder = tempfile::tempdir().unwrap();
    let (folder, certificates) = (folder.path(), first(folder.path()));
    let ends = certificates.ends_unix_s();
    let refused = |words| {
        let error = certificates.reload().unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
        assert_eq!(certificates.ends_unix_s(), ends);
    };
    std::fs::write(folder.join("key"), KeyPair::generate().unwrap().serialize_pem()).unwrap();
    refused("is not its key");
    std::fs::write(folder.join("own"), "").unwrap();
    refused("no certificate");
    write(folder, "a:mount", 3001);
    refused("lacks the role a:node");
    write(folder, "a:node", 2001);
    refused("has expired");
    write(folder, "a:node", 3002);
    let other = std::fs::read(folder.join("ca")).unwrap();
    write(folder, "a:node", 3001);
    std::fs::write(folder.join("ca"), other).unwrap();
    refused("does not verify against the CA");
    write(folder, "a:node", 3001);
    certificates.reload().unwrap();
    assert!(certificates.ends_unix_s() > ends);
}

#[test]
fn a_month_before_its_end_a_certificate_is_to_be_renewed() {
    let after = |days| ending(now_unix_s() + days * DAY_S - DAY_S / 2);
    assert_eq!(after(31), None);
    assert!(after(30).unwrap().starts_with("expires within 30 days"));
    assert!(after(0).unwrap().starts_with("has expired"));
}

#[tokio::test]
async fn a_peer_that_is_silent_in_the_handshake_is_given_up() {
    let folder = tempfile::tempdir().unwrap();
    let certificates = first(folder.path());
    // The kernel accepts the connection, but nothing reads from it.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(silent.local_addr().unwrap()).await.unwrap();
    let ended =
        tokio::time::timeout(Duration::from_secs(60), certificates.connect("127.0.0.1", stream)).await;
    assert!(ended.expect("the handshake has an end").is_err());
}

#[tokio::test]
async fn aes_needs_both_cpus() {
    let folder = tempfile::tempdir().unwrap();
    let files = first_files(folder.path());
    for cpus in [[true, true], [true, false], [false, true], [false, false]] {
        let [client, server] =
            cpus.map(|has_aes| Material::for_cpu(Texts::read(&files).unwrap(), has_aes).unwrap());
        let (near, far) = tokio::io::duplex(64 << 10);
        let (connected, _accepted) = tokio::try_join!(
            TlsConnector::from(client.client).connect("node".try_into().unwrap(), near),
            TlsAcceptor::from(server.grpc).accept(far)
        )
        .unwrap();
        let suite = connected.get_ref().1.negotiated_cipher_suite().unwrap().suite();
        let cipher = if cpus == [true, true] { "AES" } else { "CHACHA20" };
        assert!(suite.as_str().unwrap().contains(cipher), "{cpus:?}: {suite:?}");
    }
}
