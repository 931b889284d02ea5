//! WebDAV with password authentication, alongside a mount.

use std::fs;

use quorumfs_proto::FsError;
use quorumfs_tests::Cluster;
use quorumfs_tests::http::Http;

use super::mount::Mount;
use super::stage::stage;

#[test]
fn webdav_shows_and_changes_the_files_of_the_mounts() {
    let sandbox = stage("webdav");
    let cluster = Cluster::builder(&sandbox).guarded().start();
    let mount = Mount::new(&cluster);
    mount.mkdir("a folder").expect("mkdir");
    let large = vec![7_u8; 3 << 20];
    mount.write("a folder/large", &large).expect("write");
    mount.write("a folder/small", "few").expect("write");
    let address = cluster.http(2).address();
    let token = fs::read_to_string(cluster.data_directory(2).join("admin-token")).expect("read the token");
    // Authenticate like a file manager, with any user name and the token as the password. The client sends
    // them as `Authorization: Basic`.
    let anna = Http::new(&format!("anna:{}@{address}", token.trim()));
    let send = |method: &str, from: &str, to: &str| {
        let destination = format!("http://{address}{to}");
        anna.ask_with(method, from, &[("Destination", destination.as_str())], "")
            .expect(&[201]);
    };
    let listed = anna
        .ask_with("PROPFIND", "/dav/a%20folder/", &[("Depth", "1")], "")
        .expect(&[207])
        .text();
    assert!(
        listed.contains("/dav/a%20folder/large") && listed.contains(">3145728<"),
        "{listed}"
    );
    send("COPY", "/dav/a%20folder/", "/dav/copy/");
    assert!(mount.read("copy/large").expect("read") == large);
    assert_eq!(mount.read("copy/small").expect("read"), b"few");
    send("MOVE", "/dav/copy/small", "/dav/a%20folder/moved");
    assert_eq!(mount.read("a folder/moved").expect("read"), b"few");
    anna.delete("/dav/a%20folder/").expect(&[204]);
    for gone in ["a folder", "copy/small"] {
        assert_eq!(mount.stat(gone).err(), Some(FsError::NotFound), "{gone}");
    }
    let refused = Http::new(address).ask("PROPFIND", "/dav/", "").expect(&[401]);
    let way = refused.header("www-authenticate");
    assert!(way.is_some_and(|way| way.starts_with("Basic")), "{refused:?}");
    mount.unmount();
}
