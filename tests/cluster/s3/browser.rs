//! S3 as a web application uses it, in headless Chromium.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use quorumfs_tests::browser::Browser;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Map, Value, json};

use crate::s3::access::{quorumfs, text};
use crate::s3::multipart::create;

/// Shows whether its script has run.
const PAGE: &str = "<!DOCTYPE html><body>inert<script>document.body.innerText = 'active'</script>";

/// Defines `sound`, which is 33 s of silence. It is large enough for two parts.
const SOUND: &str = r#"
    const bytes = 33 * 192000, head = new DataView(new ArrayBuffer(44));
    [...'RIFF    WAVEfmt                     data'].forEach((letter, at) => head.setUint8(at, letter.charCodeAt(0)));
    for (const [at, value] of [[4, bytes + 36], [16, 16], [20, 0x20001], [24, 48000], [28, 192000], [32, 0x100004], [40, bytes]])
        head.setUint32(at, value, true);
    window.sound = new File([head, new Uint8Array(bytes)], 'form.wav', {type: 'audio/wav'});"#;

pub fn cors_rules(origin: &str) -> String {
    let methods = ["GET", "PUT", "POST"]
        .map(|method| format!("<AllowedMethod>{method}</AllowedMethod>"))
        .concat();
    format!(
        "<CORSConfiguration><CORSRule><AllowedOrigin>{origin}</AllowedOrigin>{methods}<AllowedHeader>*</AllowedHeader>\
         <ExposeHeader>ETag</ExposeHeader></CORSRule></CORSConfiguration>"
    )
}

/// Serves [`PAGE`] at every path of an origin of its own, until the test ends.
fn start_application(sandbox: &Sandbox) -> String {
    let address = sandbox.address();
    let listener = TcpListener::bind(&address).expect("listen");
    std::thread::spawn(move || {
        // Chromium opens connections that it never uses.
        for mut stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                BufReader::new(&stream)
                    .lines()
                    .map_while(Result::ok)
                    .find(String::is_empty);
                let _ = write!(stream, "HTTP/1.0 200 OK\r\ncontent-type: text/html\r\n\r\n{PAGE}");
            });
        }
    });
    format!("http://{address}")
}

#[test]
fn page_of_another_origin_uploads_and_plays() {
    let sandbox = Sandbox::light("s3-browser");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let s3 = cluster.s3(1);
    let application = start_application(&sandbox);
    let link = |method: &str, target: &str| json!(s3.endpoint() + &s3.presign(method, target, 600));
    let run = |script: String| {
        browser.script(&format!(
            "return (async () => {{ {script} }})().catch(error => error.name)"
        ))
    };
    s3.put("/bucket", "").expect(&[200]);
    browser.open(&application);
    browser.script(SOUND);

    let put = format!(
        "return (await fetch({}, {{method: 'PUT', body: sound}})).status",
        link("PUT", "/bucket/put")
    );
    assert_eq!(run(put.clone()), "TypeError");
    s3.head("/bucket/put").expect(&[404]);
    s3.put("/bucket?cors", cors_rules(&application)).expect(&[200]);
    assert_eq!(run(put), 200);

    let upload = create(&s3, "multipart", &[("content-type", "audio/wav")]);
    let parts = json!([1, 2].map(|number| link("PUT", &format!("{upload}&partNumber={number}"))));
    let completion = link("POST", &upload);
    let status = run(format!(
        "let parts = '';
         for (const [index, url] of {parts}.entries()) {{
             const response = await fetch(url, {{method: 'PUT', body: sound.slice(index * 5242880, (index + 1) * 5242880)}});
             parts += `<Part><PartNumber>${{index + 1}}</PartNumber><ETag>${{response.headers.get('ETag')}}</ETag></Part>`;
         }}
         const body = `<CompleteMultipartUpload>${{parts}}</CompleteMultipartUpload>`;
         return (await fetch({completion}, {{method: 'POST', body}})).status"
    ));
    assert_eq!(status, 200);

    let fill_form = |bytes_max: u64| {
        let redirect = format!("{application}/done");
        let own = [
            ("key", "${filename}".into()),
            ("Content-Type", "audio/wav".into()),
            ("success_action_redirect", redirect),
        ];
        let mut conditions = vec![
            json!({"bucket": "bucket"}),
            json!(["content-length-range", 1, bytes_max]),
        ];
        conditions.extend(
            own.iter()
                .map(|(name, _): &(&str, String)| json!(["starts-with", format!("${name}"), ""])),
        );
        let fields = own.into_iter().chain(s3.presign_form(conditions.into()));
        let fields = Value::from(Map::from_iter(
            fields.map(|(name, value)| (name.into(), value.into())),
        ));
        format!(
            "const add = (parent, tag, values) => parent.appendChild(Object.assign(document.createElement(tag), values));
             const form = add(document.body, 'form', {{action: '{}/bucket', method: 'post', enctype: 'multipart/form-data'}});
             for (const [name, value] of Object.entries({fields})) add(form, 'input', {{name, value}});
             const chosen = new DataTransfer();
             chosen.items.add(sound);
             add(form, 'input', {{type: 'file', name: 'file', files: chosen.files}});",
            s3.endpoint()
        )
    };
    let refusal = run(fill_form(2 << 20)
        + "return (await fetch(form.action, {method: 'POST', body: new FormData(form)})).text()");
    assert!(refusal.to_string().contains("EntityTooLarge"), "{refusal}");
    s3.head("/bucket/form.wav").expect(&[404]);
    run(fill_form(7 << 20) + "form.submit()");
    wait_for("the form has been sent", HANG, || {
        browser.script("return location.pathname") == "/done"
    });
    let etag = s3.head("/bucket/put").etag();
    assert_eq!(
        browser.script("return new URLSearchParams(location.search).get('etag')"),
        etag
    );

    let wait_playing = || {
        let play = "const player = document.querySelector('video'); player.muted = true; player.play();
                    return player.currentTime > 0 && player.duration === 33";
        wait_for("the sound plays", HANG, || browser.script(play) == true);
    };
    for key in ["put", "multipart", "form.wav"] {
        let url = link("GET", &format!("/bucket/{key}"));
        browser.open(&application);
        browser.script(&format!(
            "document.body.append(Object.assign(document.createElement('video'), {{src: {url}}}))"
        ));
        wait_playing();
        browser.open(url.as_str().expect("a URL"));
        wait_playing();
    }
    browser.open(
        quorumfs(&cluster, "share bucket/put")
            .lines()
            .next()
            .expect("a link"),
    );
    wait_playing();
}

#[test]
fn uploaded_page_cannot_use_the_cookie() {
    let sandbox = Sandbox::light("s3-page");
    let Some(browser) = Browser::start(&sandbox) else {
        return;
    };
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let s3 = cluster.s3(1);
    let http = cluster.http(1);
    let dashboard = format!("http://{}", http.address());
    browser.open(&dashboard);
    browser.fill(
        "token",
        std::fs::read_to_string(cluster.data_directory(1).join("admin-token"))
            .expect("read the token")
            .trim(),
    );
    browser.click("Log in");
    browser.wait_text("Log out");
    s3.put("/bucket", "").expect(&[200]);
    s3.put("/bucket?cors", cors_rules("*")).expect(&[200]);
    quorumfs(&cluster, "public add bucket");
    browser.wait_text("Anybody can read the S3 bucket /bucket");

    browser.open(&start_application(&sandbox));
    assert_eq!(browser.text(), "active");
    for media_type in ["text/html", "audio/wav,text/html"] {
        s3.ask("PUT", "/bucket/page.wav", &[("content-type", media_type)], PAGE)
            .expect(&[200]);
        let shared = text(
            &http
                .ask("POST", "/shares/bucket/page.wav", "")
                .expect(&[201])
                .json(),
            "path",
        );
        let presigned = s3.presign("GET", "/bucket/page.wav", 600);
        for url in [
            s3.endpoint() + &presigned,
            s3.endpoint() + "/bucket/page.wav",
            dashboard.clone() + &shared,
        ] {
            browser.open(&url);
            assert_eq!(browser.text(), "inert", "{url}");
            assert_eq!(browser.script("return window.origin"), "null", "{url}");
        }
    }
}
