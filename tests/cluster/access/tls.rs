//! Mutual TLS between nodes and mounts. Clients without a certificate from the cluster's CA are rejected, and
//! a mount's certificate gives no access to node-only services.

use std::path::{Path, PathBuf};

use quorumfs_proto::call::Mutation;
use quorumfs_proto::snapshot::{SettingsChange, SnapshotAction};
use quorumfs_proto::{
    ClientRequest, ClientResponse, Command, FsError, Lane, Operation, RequestId, SessionId, SessionSecret,
    codec,
};
use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::healing::ask;
use quorumfs_tests::mount::{MountOptions, is_mounted};
use quorumfs_tests::shell::shell_fails;
use quorumfs_tests::{Cluster, Sandbox, shell};
use quorumfs_wire::file_system_client::FileSystemClient;
use quorumfs_wire::peer_client::PeerClient;
use quorumfs_wire::{CallRequest, RaftMessage, SessionHello};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, SanType,
};
use tokio_stream::StreamExt as _;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

/// Signs certificates.
struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
}

/// The PEM files of a CA certificate, a certificate signed by that CA, and the latter's key.
struct Papers {
    authority: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
}

impl Authority {
    fn new() -> Authority {
        let mut authority = CertificateParams::new(Vec::new()).expect("parameters");
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let issuer = CertifiedIssuer::self_signed(authority, KeyPair::generate().expect("a key"));
        Authority {
            issuer: issuer.expect("an authority signs itself"),
        }
    }

    /// A certificate with a role, or without one.
    fn papers(&self, folder: &Path, role: Option<&str>) -> Papers {
        let write = |name: &str, text: String| {
            let path = folder.join(name);
            std::fs::write(&path, text).expect("write a PEM file");
            path
        };
        let key = KeyPair::generate().expect("a key");
        let mut own = CertificateParams::new(vec!["127.0.0.1".to_string()]).expect("parameters");
        let uri = role.map(|role| SanType::URI(role.try_into().expect("ASCII")));
        own.subject_alt_names.extend(uri);
        own.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let certificate = own.signed_by(&key, &self.issuer).expect("it is signed");
        Papers {
            authority: write("authority.pem", self.issuer.pem()),
            certificate: write("certificate.pem", certificate.pem()),
            key: write("key.pem", key.serialize_pem()),
        }
    }
}

impl Papers {
    fn endpoint(&self, address: &str) -> Endpoint {
        let read = |path: &Path| std::fs::read(path).expect("read a PEM file");
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read(&self.authority)))
            .identity(Identity::from_pem(read(&self.certificate), read(&self.key)));
        let endpoint = Endpoint::from_shared(format!("https://{address}")).expect("an address");
        endpoint.tls_config(tls).expect("sound papers")
    }

    /// Returns the leader's response to a change of the snapshot settings that is made with these
    /// credentials.
    fn change_settings(&self, leader: &str) -> Result<(), FsError> {
        let session = SessionId(rand::random());
        let (description, secret) = (String::new(), SessionSecret(rand::random()));
        let action = SnapshotAction::ChangeSettings(SettingsChange::default());
        let change = ClientRequest::Mutate(Mutation {
            request: RequestId {
                session,
                lane: Lane(0),
                sequence: 1,
            },
            chunk_low_water: 0,
            command: Command::single(Operation::AdministerSnapshots(action)),
        });
        let send = async |call: ClientRequest| {
            let request = CallRequest {
                call_id: 1,
                call: codec::encode(&call),
                hello: Some(SessionHello {
                    session: session.0,
                    secret: secret.0.to_vec().into(),
                }),
                ..CallRequest::default()
            };
            let channel = self.endpoint(leader).connect().await.expect("connect");
            let requests = tokio_stream::once(request).chain(tokio_stream::pending());
            let responses = FileSystemClient::new(channel)
                .calls(requests)
                .await
                .expect("call")
                .into_inner();
            let mut replies =
                responses.filter_map(|response| codec::decode::<ClientResponse>(&response.ok()?.reply).ok());
            replies.next().await
        };
        let runtime = tokio::runtime::Runtime::new().expect("start a runtime");
        let calls = [
            ClientRequest::OpenSessionWithKey {
                session,
                description,
                secret,
            },
            change,
            ClientRequest::CloseSession { session },
        ];
        match calls.map(|call| runtime.block_on(send(call))) {
            [_, Some(ClientResponse::Outcome(outcome)), _] => outcome.map(drop),
            other => panic!("no outcome: {other:?}"),
        }
    }

    /// Returns a node's response to a vote request that is made with these credentials.
    fn ask_for_a_vote(&self, address: &str) -> tonic::Code {
        let endpoint = self.endpoint(address);
        let runtime = tokio::runtime::Runtime::new().expect("start a runtime");
        runtime.block_on(async {
            let channel = endpoint.connect().await.expect("connect");
            let asked = PeerClient::new(channel).vote(RaftMessage::default()).await;
            asked
                .expect_err("nothing was said that a node understands")
                .code()
        })
    }

    fn options(&self) -> String {
        format!(
            "tls-ca={},tls-cert={},tls-key={}",
            self.authority.display(),
            self.certificate.display(),
            self.key.display()
        )
    }
}

#[test]
fn everything_works_over_tls_and_strangers_get_nowhere() {
    let sandbox = Sandbox::light("tls");
    let authority = Authority::new();
    let papers = authority.papers(&sandbox.make_directory("papers"), Some("quorumfs:node"));
    let of_mount = authority.papers(&sandbox.make_directory("mount-papers"), Some("quorumfs:mount"));
    let without_role = authority.papers(&sandbox.make_directory("old-papers"), None);
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .tls(&papers.authority, &papers.certificate, &papers.key)
        .start();
    let mount = cluster.mount_with(MountOptions::options(&of_mount.options()));
    let large: Vec<u8> = (0..3_000_000u32).map(|n| (n % 251) as u8).collect();
    std::fs::write(mount.path("large"), &large).expect("write");
    std::fs::write(mount.path("small"), "small").expect("write");
    cluster.wait_at_rest();
    // Traffic between nodes uses TLS too: a follower fetches and serves data, and a new leader is elected.
    let old = cluster.leader();
    cluster.kill(old);
    std::fs::write(mount.path("after"), "the leader was killed").expect("write");
    assert_eq!(std::fs::read(mount.path("large")).expect("read"), large);
    let follower = cluster.followers()[0];
    let reply = cluster.http(follower).get("/upload/small").expect(&[200]);
    assert_eq!(reply.text(), "small");
    cluster.start_node(old);
    cluster.wait_ready();
    cluster.wait_at_rest();

    // A mount's certificate does not allow administering snapshots.
    let leader = cluster.grpc_address(cluster.leader());
    assert_eq!(of_mount.change_settings(leader), Err(FsError::NotPermitted));
    assert_eq!(papers.change_settings(leader), Ok(()));

    // Only nodes may call the peer service.
    let address = cluster.grpc_address(old);
    for others in [&of_mount, &without_role] {
        assert_eq!(others.ask_for_a_vote(address), tonic::Code::PermissionDenied);
    }
    assert_eq!(papers.ask_for_a_vote(address), tonic::Code::FailedPrecondition);
    let old_mount = cluster.mount_with(MountOptions::options(&without_role.options()));
    assert_eq!(std::fs::read(old_mount.path("large")).expect("read"), large);
    old_mount.unmount();

    // Try a mount without a certificate, one that does not trust the cluster's CA, and one with a certificate
    // from another CA.
    let mount_uri = Some("quorumfs:mount");
    let strangers = Authority::new().papers(&sandbox.make_directory("strangers"), mount_uri);
    let pretender = Papers {
        authority: papers.authority.clone(),
        ..Authority::new().papers(&sandbox.make_directory("pretender"), mount_uri)
    };
    let place = sandbox.make_directory("stranger");
    for options in ["".to_string(), strangers.options(), pretender.options()] {
        let error = shell_fails(&format!(
            "timeout 60 '{}' -o 'mount-timeout=5{}' '{}' '{}'",
            binary("quorumfs-mount").display(),
            if options.is_empty() {
                String::new()
            } else {
                format!(",{options}")
            },
            cluster.members(),
            place.display()
        ));
        assert!(!is_mounted(&place), "a stranger has mounted: {error}");
        assert!(!error.is_empty() && !error.contains("panicked"), "{error}");
        assert_eq!(error.contains("requires TLS"), options.is_empty(), "{error}");
        eprintln!("a stranger is told: {}", error.trim());
    }
    mount.unmount();
}

#[test]
fn certificates_and_their_authority_are_replaced_without_a_restart() {
    let sandbox = Sandbox::light("renew");
    let folder = sandbox.make_directory("papers");
    let run = |script: &str| {
        let tls = format!("tls() {{ '{}' tls \"$@\"; }}", binary("quorumfs").display());
        shell(&format!("cd '{}'; {tls}; {script}", folder.display()))
    };
    run("tls init; tls node a 127.0.0.1 --days 1; tls mount desk --days 20; cp quorumfs-tls/*.pem .");
    run(
        "tls --dir next init; tls --dir next node a 127.0.0.1; tls --dir next mount desk; cat next/ca.pem >>ca.pem",
    );
    let papers = |name: &str| Papers {
        authority: folder.join("ca.pem"),
        certificate: folder.join(format!("{name}.pem")),
        key: folder.join(format!("{name}-key.pem")),
    };
    let node = papers("a");
    let cluster = Cluster::builder(&sandbox)
        .for_faults()
        .tls(&node.authority, &node.certificate, &node.key)
        .start();
    let mount = cluster.mount_with(MountOptions::options(&papers("desk").options()));
    let health = || ask(&cluster, 1, "/status")["health"].clone();
    wait_for("the status warns of both", HANG, || {
        let reasons = health()["reasons"].to_string();
        reasons.contains("node 3 expires within a day") && reasons.contains("expires within 20 days")
    });
    run("tls node a --renew; tls mount desk --renew; cp quorumfs-tls/a.pem quorumfs-tls/desk.pem .");
    wait_for("all is well", HANG, || health()["state"] == "healthy");
    // The address was not given again, and is kept.
    run(&format!(
        "curl -sf --cacert ca.pem https://{}/healthz",
        cluster.http(1).address()
    ));

    // A node that starts now trusts only the new CA, so any peer that connects to it must have reloaded its
    // certificate files.
    run("cp next/*.pem .");
    let first = cluster.leader();
    cluster.restart(first);
    cluster.kill(first % 3 + 1);
    std::fs::write(mount.path("after"), vec![7; 100_000]).expect("write");
    assert!(!mount.log().contains("the session was lost"), "{}", mount.log());
    mount.unmount();
}
