//! Valid configurations, and the messages for invalid ones.

use super::*;

fn resolve(args: &[&str]) -> Result<Config, String> {
    let settings =
        Settings::try_parse_from(["quorumfs-node"].iter().chain(args)).map_err(|e| e.to_string())?;
    settings.resolve().map_err(|e| e.to_string())
}

const GOOD: [&str; 8] = [
    "--slot",
    "2",
    "--members",
    "127.0.0.1:3030,127.0.0.1:3031,127.0.0.1:3032",
    "--http",
    "127.0.0.1:8082",
    "--data",
    "/d",
];

#[test]
fn complete_settings_are_accepted() {
    let config = resolve(&GOOD).unwrap();
    assert_eq!(config.grpc, "127.0.0.1:3031");
    assert_eq!(config.listen_http, "127.0.0.1:8082".parse().unwrap());
}

#[test]
fn errors_name_field_and_remedy() {
    let with = |at: usize, value: &'static str| {
        let mut args = GOOD;
        args[at] = value;
        resolve(&args).unwrap_err()
    };
    assert!(with(1, "4").contains("--slot: 4 is not a position"));
    for (at, value, words) in [
        (1, "0", ["--slot: 0 is not a position", "from 1 to 3"]),
        (1, "one", ["--slot", "one"]),
        (3, "127.0.0.1", ["--members", "\"127.0.0.1\" is not HOST:PORT"]),
        (3, "127.0.0.1:99999", ["--members", "99999"]),
        (
            3,
            "127.0.0.1:3,127.0.0.1:3,127.0.0.1:4",
            ["127.0.0.1:3", "named twice"],
        ),
    ] {
        let error = with(at, value);
        assert!(words.iter().all(|word| error.contains(word)), "{error}");
    }
    let too_many = Vec::from_iter((1..=65).map(|port| format!("127.0.0.1:{port}")));
    assert!(with(3, too_many.join(",").leak()).contains("1 to 64 members"));
    assert!(with(3, "nonsense").contains("HOST:PORT"));
    let idle = [&GOOD[..], &["--scrub-mib-per-s", "0"]].concat();
    assert!(
        resolve(&idle)
            .unwrap_err()
            .contains("'--scrub-mib-per-s <MIB>': 0 is not from 1 to 100000")
    );
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secret");
    let with_secret = [&GOOD[..], &["--secret-file", secret.to_str().unwrap()]].concat();
    assert!(resolve(&with_secret).unwrap_err().contains("--secret-file"));
    std::fs::write(&secret, "too short\n").unwrap();
    assert!(resolve(&with_secret).unwrap_err().contains("less than 16 bytes"));
    std::fs::write(&secret, "0123456789abcdef\n").unwrap();
    let secret = resolve(&with_secret).unwrap().secret.unwrap();
    assert!(secret.is(b"0123456789abcdef") && !secret.is(b"0123456789abcdee"));
    let log = |filter: &str| resolve(&[&GOOD[..], &["--log", filter]].concat());
    assert!(
        log("loud")
            .unwrap_err()
            .contains("--log: \"loud\" is not a level")
    );
    for filter in ["info,quorumfs_consensus=debug", "info,openraft", "openraft"] {
        assert!(log(filter).is_ok(), "{filter}");
    }
    assert!(with(5, "0.0.0.0:8082").contains("insecure-plaintext"));
    assert!(resolve(&GOOD[..6]).unwrap_err().contains("--data is not set"));
    let no_members = [&GOOD[..2], &GOOD[4..]].concat();
    assert!(resolve(&no_members).unwrap_err().contains("--members is not set"));
    assert!(resolve(&["--nonsense"]).unwrap_err().contains("--nonsense"));
}

#[test]
fn the_leader_priority_has_a_default_and_a_range() {
    let with = |value| resolve(&[&GOOD[..], &["--leader-priority", value]].concat());
    assert_eq!(resolve(&GOOD).unwrap().profile.leader_priority, 50);
    assert_eq!(with("0").unwrap().profile.leader_priority, 0);
    assert!(with("101").unwrap_err().contains("101 is not from 0 to 100"));
}

#[test]
fn zone_and_weight_are_checked_and_compared_with_the_table() {
    let with = |more: &[&str]| resolve(&[&GOOD[..], more].concat()).map(|config| config.profile);
    let given = with(&["--zone", "cellar", "--weight", "2GB"]).unwrap();
    let usual = with(&[]).unwrap();
    let record = given.first_record(7);
    assert_eq!(given.difference_from(2, &record), None);
    assert_eq!(usual.difference_from(2, &record), None);
    let difference = given.difference_from(2, &usual.first_record(7)).unwrap();
    assert!(difference.contains("members set 2 --zone cellar --weight 2000000000"));
    assert!(with(&["--witness"]).unwrap().first_record(7).is_witness());
    assert!(usual.begins_table && with(&["--layout", "hashed"]).unwrap() == usual);
    for (flags, words) in [
        (["--zone", ""], "not the name of a zone"),
        (["--weight", "2"], "such as 500GB"),
        (["--weight", "much"], "such as 500GB"),
        (["--weight=1GB", "--witness"], "a witness has none"),
    ] {
        assert!(with(&flags).unwrap_err().contains(words), "{flags:?}");
    }
}

#[test]
fn ntp_servers_have_a_port_or_get_one() {
    let with = |servers: &str| {
        let args: Vec<&str> = GOOD.into_iter().chain(["--ntp", servers]).collect();
        resolve(&args).map(|config| config.ntp)
    };
    assert_eq!(resolve(&GOOD).unwrap().ntp, ["pool.ntp.org:123"]);
    assert_eq!(with("none").unwrap(), [""; 0]);
    assert_eq!(
        with("a, 10.0.0.1:1123,::1,[::1],[::1]:99").unwrap(),
        ["a:123", "10.0.0.1:1123", "[::1]:123", "[::1]:123", "[::1]:99"]
    );
    assert!(
        with("a,none:x")
            .unwrap_err()
            .contains("--ntp: \"none:x\" is not HOST")
    );
    assert!(with("").unwrap_err().contains("--ntp"));
    assert!(with(&"a,".repeat(9)).unwrap_err().contains("1 to 8"));
    let args: Vec<&str> = GOOD.into_iter().chain(["--probe-interval-ms", "5"]).collect();
    assert!(
        resolve(&args)
            .unwrap_err()
            .contains("'--probe-interval-ms <MS>': 5 is not from 100 to 600000")
    );
}

#[test]
fn flags_are_stronger_than_the_file_and_unknown_fields_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    std::fs::write(
        &file,
        "slot = 1\nhttp = \"127.0.0.1:8081\"\ndata = \"/from-file\"\nntp = [\"a\", \"b:9\"]\n",
    )
    .unwrap();
    let file_name = file.to_str().unwrap();
    let config = resolve(&[
        "--config",
        file_name,
        "--members",
        "127.0.0.1:3030",
        "--data",
        "/from-flag",
    ])
    .unwrap();
    assert_eq!((config.slot, config.data.to_str().unwrap()), (1, "/from-flag"));
    assert_eq!(config.ntp, ["a:123", "b:9"]);
    // A setting that a flag overrides need not be valid.
    std::fs::write(&file, "scrub-mib-per-s = 0\nlog = 7\n").unwrap();
    let flags = ["--scrub-mib-per-s", "5", "--log", "warn", "--config", file_name];
    let args: Vec<&str> = GOOD.into_iter().chain(flags).collect();
    assert_eq!(resolve(&args).unwrap().scrub.bytes_per_s(0), 5 << 20);
    for (text, wrong) in [
        ("slott = 1\n", "slott"),
        ("slot = 1\nscrub-mib-per-s = 0\n", "0 is not from 1 to 100000"),
        ("slot = 1\nlog = 7\n", "log"),
    ] {
        std::fs::write(&file, text).unwrap();
        let error = resolve(&["--config", file_name]).unwrap_err();
        let line = format!("line {}", text.lines().count());
        for part in [file_name, &line, wrong] {
            assert!(error.contains(part), "{error}");
        }
    }
}

#[test]
fn a_log_filter_for_the_daemon_covers_its_parts() {
    use tracing_subscriber::layer::SubscriberExt as _;

    let logs_debug = |filter: &str| {
        let filtered = tracing_subscriber::registry().with(tracing_subscriber::EnvFilter::new(filter));
        tracing::subscriber::with_default(filtered, || tracing::enabled!(tracing::Level::DEBUG))
    };
    assert!(logs_debug("info,quorumfs_node=debug"));
    assert!(!logs_debug("debug,quorumfs_node=info"));
}

#[test]
fn a_list_in_a_file_may_be_written_like_its_flag() {
    let ntp = |line: &str| toml::from_str::<Settings>(line).map(|settings| settings.ntp.unwrap());
    assert_eq!(ntp("ntp = 'none'").unwrap(), ["none"]);
    assert_eq!(ntp("ntp = 'a,b'").unwrap(), ntp("ntp = ['a', 'b']").unwrap());
    assert!(ntp("ntp = 1").is_err());
}

#[test]
fn the_s3_port_is_optional_and_protected_like_the_http_port() {
    let with = |flags: &str| resolve(&[&GOOD[..], &Vec::from_iter(flags.split(' '))[..]].concat());
    assert!(resolve(&GOOD).unwrap().s3.is_none());
    let config = with("--s3 0.0.0.0:9000 --s3-domain S3.Example.org. --insecure-plaintext");
    let s3 = config.unwrap().s3.unwrap();
    assert_eq!(s3.address, "127.0.0.1:9000");
    assert!(s3.listen.ip().is_unspecified());
    assert_eq!(s3.domains, ["s3.example.org"]);
    for (flags, listen) in [
        ("--s3 127.0.0.1:9000", "0.0.0.0:9000"),
        ("--s3 127.0.0.2:9000", "127.0.0.2:9000"),
        ("--s3 127.0.0.1:9000 --listen-s3 127.0.0.1:9001", "127.0.0.1:9001"),
    ] {
        let config = with(&format!(
            "--listen-http 0.0.0.0:8082 --insecure-plaintext {flags}"
        ));
        assert_eq!(config.unwrap().s3.unwrap().listen.to_string(), listen);
    }
    for (flags, words) in [
        ("--s3 0.0.0.0:9000", "not protected by TLS"),
        (
            "--s3 0.0.0.0:9000 --tls-ca a --tls-cert b --tls-key c --open",
            "without tokens",
        ),
        ("--s3 9000", "not HOST:PORT"),
        ("--s3 127.0.0.1:8082", "a port of its own"),
        ("--listen-s3 127.0.0.1:9000", "--s3 is not set"),
        (
            "--s3 127.0.0.1:9000 --s3-domain *.example.org",
            "not a domain name",
        ),
    ] {
        let error = with(flags).unwrap_err();
        assert!(error.contains(words), "{flags}: {error}");
    }
}

#[test]
fn settings_for_browsers_are_checked() {
    let with = |flags: &str| resolve(&[&GOOD[..], &Vec::from_iter(flags.split(' '))[..]].concat());
    let config = with("--public-url https://Files.example.org:443/").unwrap();
    assert_eq!(config.public_url.unwrap(), "https://files.example.org");
    for url in [
        "files.example.org",
        "a:8081",
        "ftp://a",
        "https://a/files",
        "https://me@a",
        "https://a#b",
    ] {
        let error = with(&format!("--public-url {url}")).unwrap_err();
        assert!(error.contains("not a URL without a path"), "{url}: {error}");
    }
    for flags in [
        "--http-cert d --http-key e",
        "--tls-ca a --tls-cert b --tls-key c --http-key e",
    ] {
        assert!(with(flags).unwrap_err().contains("go together"), "{flags}");
    }
}
