//! Tests of request parsing. The signatures are the test vectors that AWS publishes.

use axum::http::Request;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use quorumfs_proto::Timestamp;

use super::address::{Address, check_host, copy_source};
use super::chunked::Decoder;
use super::cors::{Cors, CrossOrigin};
use super::error::{Code, S3Error};
use super::form::FieldReader;
use super::head::Head;
use super::key::{Key, bucket_name, check_new_bucket};
use super::signature::SignatureChain;
use super::tags::Tags;
use super::xml::{self, Xml};

const SECRET: &str = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";
const SIGNED_AT_S: i64 = 1_369_353_600;
const PRESIGNED: &str = "GET /test.txt?X-Amz-Algorithm=AWS4-HMAC-SHA256\
    &X-Amz-Credential=AKIAIOSFODNN7EXAMPLE%2F20130524%2Fus-east-1%2Fs3%2Faws4_request&X-Amz-Date=20130524T000000Z\
    &X-Amz-Expires=86400&X-Amz-SignedHeaders=host&X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404
    host: examplebucket.s3.amazonaws.com";

/// Parses a method and a URL, followed by one header per line.
fn parse(text: &str) -> Result<Head, S3Error> {
    let mut lines = text.lines().map(|line| line.trim().split_once(' ').unwrap());
    let (method, uri) = lines.next().unwrap();
    let mut request = Request::builder().method(method).uri(uri);
    for (name, value) in lines {
        request = request.header(name.trim_end_matches(':'), value);
    }
    Head::parse(request.body(()).unwrap().into_parts().0, &[])
}

fn signed(text: &str, signature: &str) -> String {
    let text = format!("{text}\nx-amz-date: 20130524T000000Z");
    let mut names = Vec::from_iter(
        text.lines()
            .skip(1)
            .map(|line| line.trim().split_once(':').unwrap().0),
    );
    names.sort_unstable();
    format!(
        "{text}\nauthorization: AWS4-HMAC-SHA256 Credential=key/20130524/us-east-1/s3/aws4_request,SignedHeaders={}, Signature={signature}",
        names.join(";")
    )
}

fn verify(text: &str, age_s: i64) -> Result<Option<SignatureChain>, Code> {
    parse(text)
        .and_then(|head| head.signature.unwrap().verify(SECRET, SIGNED_AT_S + age_s))
        .map_err(|error| error.code)
}

/// Returns the data and the value of the trailer.
fn decode(mut decoder: Decoder, body: &str) -> Result<(Vec<u8>, Option<String>), Code> {
    let mut data = Vec::new();
    for frame in body.as_bytes().chunks(61) {
        let mut frame = Bytes::copy_from_slice(frame);
        while let Some(part) = decoder.decode(&mut frame).map_err(|error| error.code)? {
            data.extend_from_slice(&part);
        }
    }
    let trailer = decoder.finish().map_err(|error| error.code)?;
    Ok((data, trailer.map(|(_, value)| value)))
}

#[test]
fn a_signature_covers_method_url_headers_and_time() {
    let request = signed(
        "GET /test.txt
         host: examplebucket.s3.amazonaws.com
         range: bytes=0-9
         x-amz-content-sha256: e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
        "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41",
    );
    for sign in [1, -1] {
        verify(&request, sign * 900).unwrap();
        assert_eq!(
            verify(&request, sign * 901).err(),
            Some(Code::RequestTimeTooSkewed)
        );
    }
    verify(&request.replace("test.", "test%2e"), 0).unwrap();
    for (old, new) in [
        ("GET", "PUT"),
        (".txt", ".txt/"),
        (".txt", ".txt?acl"),
        ("example", "other"),
        ("0-9", "0-8"),
        ("e3b0", "e3b1"),
        ("0Z", "1Z"),
        ("db41", ""),
    ] {
        assert_eq!(
            verify(&request.replace(old, new), 0).err(),
            Some(Code::SignatureDoesNotMatch),
            "{new}"
        );
    }
    for (old, new) in [
        ("/s3/", "/sts/"),
        ("24/", "23/"),
        ("range;", "range;range;"),
        ("0Z", ""),
    ] {
        assert_eq!(
            verify(&request.replace(old, new), 0).err(),
            Some(Code::AuthorizationHeaderMalformed),
            "{new}"
        );
    }
    assert_eq!(
        verify(&request.replace("host;", ""), 0).err(),
        Some(Code::AccessDenied)
    );
}

#[test]
fn a_presigned_url_lasts_as_long_as_it_was_signed_for() {
    verify(PRESIGNED, 86_400).unwrap();
    assert_eq!(verify(PRESIGNED, 86_401).err(), Some(Code::AccessDenied));
    assert_eq!(verify(PRESIGNED, -901).err(), Some(Code::RequestTimeTooSkewed));
    let extended = |seconds| verify(&PRESIGNED.replace("86400", seconds), 0).err();
    assert_eq!(extended("604800"), Some(Code::SignatureDoesNotMatch));
    assert_eq!(extended("604801"), Some(Code::AuthorizationQueryParametersError));
}

#[test]
fn version_2_works_only_in_urls() {
    const UNTIL_S: i64 = 1_175_139_620 - SIGNED_AT_S;
    let url = "GET /johnsmith/photos/puppy.jpg?AWSAccessKeyId=key&Signature=NpgCjnDzrM%2BWFzoENXmpNDUsSn8%3D&Expires=1175139620";
    verify(url, UNTIL_S).unwrap();
    verify(
        &format!("{}\nhost: johnsmith.localhost", url.replace("/johnsmith", "")),
        UNTIL_S,
    )
    .unwrap();
    assert!(!parse(url).unwrap().headers.contains_key("expires"));
    assert_eq!(verify(url, UNTIL_S + 1).err(), Some(Code::AccessDenied));
    for (old, new) in [
        ("GET", "DELETE"),
        ("puppy", "kitten"),
        ("620", "621"),
        ("620", "620&tagging"),
        ("620", "620&response-content-type=text/html"),
        ("620", "620&X-Amz-Copy-Source=b/k"),
        ("620", "620\nx-amz-copy-source: b/k"),
        ("620", "620\nhost: other.localhost"),
    ] {
        let error = verify(&url.replace(old, new), UNTIL_S).err();
        assert_eq!(error, Some(Code::SignatureDoesNotMatch), "{new}");
    }
    let error = parse("GET /b/k\nauthorization: AWS key:c2ln").unwrap_err();
    assert_eq!(error.code, Code::InvalidRequest);
    assert!(error.message.contains("AWS4-HMAC-SHA256"));
}

#[test]
fn signed_chunks_and_their_trailer_cannot_be_changed_or_dropped() {
    let request = signed(
        "PUT /examplebucket/chunkObject.txt
         host: s3.amazonaws.com
         content-encoding: aws-chunked
         x-amz-content-sha256: STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER
         x-amz-decoded-content-length: 66560
         x-amz-storage-class: REDUCED_REDUNDANCY
         x-amz-trailer: x-amz-checksum-crc32c",
        "106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e",
    );
    let chunk = |bytes: usize, signature: &str| {
        format!(
            "{bytes:x};chunk-signature={signature}\r\n{}\r\n",
            "a".repeat(bytes)
        )
    };
    let parts = [
        &chunk(
            65_536,
            "b474d8862b1487a5145d686f57f013e54db672cee1c953b3010fb58501ef5aa2",
        ),
        &chunk(
            1024,
            "1c1344b170168f8e65b41376b44b20fe354e373826ccbbe2c1d40a8cae51e5c7",
        ),
        "0;chunk-signature=2ca2aba2005185cf7159c6277faf83795951dd77a3a99e6e65d5c9f85863f992\r\n",
        "x-amz-checksum-crc32c:sOO8/Q==\r\n",
        "x-amz-trailer-signature:d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435\r\n\r\n",
    ];
    let decoder = || Decoder::new(verify(&request, 0).unwrap(), Some("x-amz-checksum-crc32c".into()));
    let body = parts.concat();
    let (data, trailer) = decode(decoder(), &body).unwrap();
    assert!(data == [b'a'; 66_560]);
    assert_eq!(trailer.unwrap(), "sOO8/Q==");
    for (old, new) in [("aaaa", "aaab"), ("sOO8", "sOO9")] {
        assert_eq!(
            decode(decoder(), &body.replacen(old, new, 1)).err(),
            Some(Code::SignatureDoesNotMatch)
        );
    }
    for (index, part) in parts.into_iter().enumerate() {
        assert!(
            decode(decoder(), &body.replace(part, "")).is_err(),
            "without {index}"
        );
        assert!(
            decode(decoder(), &parts[..index].concat()).is_err(),
            "up to {index}"
        );
    }
}

#[test]
fn a_chunk_is_not_buffered_whatever_size_it_declares() {
    let mut decoder = Decoder::new(verify(PRESIGNED, 0).unwrap(), None);
    let mut input = Bytes::from("ffffffffffffffff;chunk-signature=00\r\ndata");
    assert_eq!(decoder.decode(&mut input).unwrap().unwrap(), "data");
    for endless in ["0".repeat(2000), "0\r\n".repeat(2000)] {
        assert!(Decoder::new(None, None).decode(&mut endless.into()).is_err());
    }
}

#[test]
fn a_body_ends_with_exactly_the_announced_trailer() {
    let ending = |end: &str| {
        decode(
            Decoder::new(None, Some("t".into())),
            &format!("2\r\nab\r\n0\r\n{end}"),
        )
    };
    for end in ["t:v\r\n\r\n", "T: v\n\r\n\r\n"] {
        assert_eq!(ending(end), Ok((b"ab".to_vec(), Some("v".into()))));
    }
    for end in ["\r\n", "u:v\r\n", "t:v\r\nt:w\r\n", "t:v\r\n\r\nmore"] {
        assert_eq!(ending(end), Err(Code::MalformedTrailerError), "{end:?}");
    }
}

#[test]
fn handlers_see_the_headers_as_they_were_signed() {
    let head = parse(
        "PUT /b/k?X-Amz-Meta-A=1+2&x-amz-checksum-crc32=AAAAAA%3D%3D
         x-amz-copy-source: b/x
         x-amz-copy-source: y
         x-amz-content-sha256: STREAMING-UNSIGNED-PAYLOAD-TRAILER
         content-encoding: aws-chunked, gzip",
    );
    let headers = head.unwrap().headers;
    assert_eq!(headers["x-amz-copy-source"], "b/x,y");
    assert_eq!(headers["x-amz-meta-a"], "1 2");
    assert_eq!(headers["content-encoding"], "gzip");
    assert!(!headers.contains_key("x-amz-checksum-crc32"));
}

#[test]
fn requests_map_to_their_operations() {
    for (request, expected) in [
        ("PUT /b/k?x-id=PutObject", "PutObject"),
        ("GET /b/k?nocache=1", "GetObject"),
        ("GET /b/?list-type=2&prefix=&delimiter=", "ListObjectsV2"),
        ("DELETE /b/k?uploadId=", "AbortMultipartUpload"),
        ("DELETE /b?cors", "DeleteBucketCors"),
        ("DELETE /b?policy", "DeleteBucketSetting"),
        ("DELETE /b?versioning", "NotImplemented"),
        ("DELETE /b?cors&policy", "NotImplemented"),
        ("PUT /b?website", "NotImplemented"),
        ("GET /b/k?123", "GetObject"),
        ("GET /b/k?torrent", "NotImplemented"),
        (
            "DELETE /b?AWSAccessKeyId=k&Signature=c2ln&Expires=1",
            "InvalidRequest",
        ),
        ("PUT /b/k?acl", "PutObjectSetting"),
        ("DELETE /b/k?acl", "NotImplemented"),
        ("DELETE /b/k?tagging", "DeleteObjectTagging"),
        ("PUT /b/k?Content-Type=a&cache-control=b", "PutObject"),
        ("OPTIONS /b/k?partNumber=1&uploadId=2", "Preflight"),
        ("POST /b?future", "NotImplemented"),
        ("DELETE /b/k?future=1", "NotImplemented"),
        ("PUT /b/k?partNumber=1", "NotImplemented"),
        ("POST /b/k?restore", "NotImplemented"),
        ("GET /b?versions", "ListObjectVersions"),
        ("GET /?x-id=ListBuckets&prefix=a", "ListBuckets"),
        ("GET /?list-type=2\nhost: b.example.org", "InvalidRequest"),
        (
            "DELETE /k?x-id=DeleteObject\nhost: b.example.org",
            "InvalidRequest",
        ),
        ("PATCH /b/k", "MethodNotAllowed"),
        ("GET /b?prefix=a&prefix=b", "InvalidArgument"),
        ("DELETE /b//", "InvalidKey"),
        ("GET /b/a//c", "InvalidKey"),
        ("GET /b/%2e%2e%2Fc", "InvalidKey"),
        ("GET /b/a%00", "InvalidKey"),
        ("GET /b/.s3-uploads/a", "InvalidKey"),
        ("GET /../k", "InvalidBucketName"),
        ("GET /.snapshots/k", "InvalidBucketName"),
        ("GET /k\nhost: ...localhost", "InvalidBucketName"),
        ("GET /b/%ff", "InvalidURI"),
        ("GET /b/100%", "InvalidURI"),
        (&format!("GET /b/{}", "a".repeat(256)), "KeyTooLongError"),
        (&format!("GET /b/{}a", "a/".repeat(512)), "KeyTooLongError"),
        (
            &format!("GET /b\na: {}", "a".repeat(16 << 10)),
            "RequestHeaderSectionTooLarge",
        ),
    ] {
        let found = parse(request).map_or_else(|error| error.code.name(), |head| head.operation.name());
        assert_eq!(found, expected, "{request}");
    }
}

#[test]
fn a_subdomain_of_the_endpoint_must_be_configured() {
    let accepts = |host: &str, domain: &str| check_host(host, "Store.test:9000", &[domain.into()]).is_ok();
    assert!(!accepts("b.store.test:9000", "other.test"));
    assert!(accepts("b.store.test:9000", "store.test"));
    for host in ["store.test:9000", "restore.test", "s3.store.test", "[::1]:9000"] {
        assert!(accepts(host, "s3.store.test"), "{host}");
    }
}

#[test]
fn all_ways_to_address_an_object_agree() {
    let bucket = bucket_name(b"my.b").unwrap();
    let key = Key::parse(b"a+ b").unwrap();
    for (host, path) in [
        ("[::1]:9000", "/my.b/a+%20b"),
        ("s3.localhost", "/my.b/a%2B%20b"),
        ("xlocalhost", "/my.b/a+%20b"),
        ("my.b.localhost", "/a+%20b"),
        ("My.b.S3.localhost:9000", "/a+%20b"),
    ] {
        let address = Address::parse(host, path, &["s3.localhost".into()]);
        assert_eq!(
            address,
            Ok(Address::Object(bucket.clone(), key.clone())),
            "{host}"
        );
    }
    for source in ["/my.b/a%2B%20b", "my.b/a%2B+b", "my.b%2Fa%2B%20b?versionId=null"] {
        assert_eq!(copy_source(source), Ok((bucket.clone(), key.clone())));
    }
    for source in ["", "b", "b/../k", "b/k?versionId=1", "b/why?", "b/k?l"] {
        assert!(copy_source(source).is_err(), "{source}");
    }
    check_new_bucket(&bucket).unwrap();
    for name in ["ab", "Abc", "a_b", "a..b", "-ab", "10.0.0.1"] {
        assert!(
            check_new_bucket(&bucket_name(name.as_bytes()).unwrap()).is_err(),
            "{name}"
        );
    }
}

#[test]
fn xml_keeps_text_and_is_bounded() {
    let text = " <ä&\"\r\n]]> ";
    let mut written = Xml::new("A");
    written.text("Key", text);
    for seconds in [i64::MIN, i64::MAX] {
        written.time(
            "Time",
            Timestamp {
                seconds,
                nanoseconds: 0,
            },
        );
    }
    let parsed = xml::parse(written.finish().as_bytes(), "A").unwrap();
    let texts = Vec::from_iter(parsed.children.iter().map(|child| child.text.as_str()));
    assert_eq!(
        texts,
        [text, "1970-01-01T00:00:00.000Z", "9999-01-01T00:00:00.000Z"]
    );
    for document in [
        "<B/>".to_string(),
        "<!DOCTYPE A [<!ENTITY e 'x'>]><A>&e;</A>".to_string(),
        "<A>".repeat(200) + &"</A>".repeat(200),
        format!("<A>{}</A>", "<?a?>".repeat(200_000)),
    ] {
        assert_eq!(
            xml::parse(document.as_bytes(), "A").unwrap_err().code,
            Code::MalformedXML
        );
    }
}

#[test]
fn xml_carries_control_characters() {
    for (written, read) in [
        ("a\u{1}b\u{ffff}", "a\u{1}b\u{ffff}"),
        ("&#1;&#x1F;&#0;&#65;", "\u{1}\u{1f}\0A"),
        ("<![CDATA[&#1;\u{1}]]>", "&#1;\u{1}"),
        (
            "<!--<![CDATA[-->&#xFDD0;a\u{fdd0}2&amp;#1;",
            "\u{fdd0}a\u{fdd0}2&#1;",
        ),
    ] {
        assert_eq!(
            xml::parse(format!("<A>{written}</A>").as_bytes(), "A")
                .unwrap()
                .text,
            read
        );
    }
}

#[test]
fn tags_are_validated() {
    let tags = Tags::from_header("b=1+%26&a").unwrap();
    assert_eq!(tags.header(), "a=&b=1%20%26");
    let eleven = Vec::from_iter((0..11).map(|number| format!("{number}=v"))).join("&");
    let large = Vec::from_iter((0..10).map(|number| format!("{number}={}", "語".repeat(256)))).join("&");
    for header in [
        "=v",
        "a=1&a=2",
        "a=%01",
        &"k".repeat(129),
        &format!("k={}", "v".repeat(257)),
        &eleven,
        &large,
    ] {
        assert_eq!(
            Tags::from_header(header).unwrap_err().code,
            Code::InvalidTag,
            "{header}"
        );
    }
}

#[test]
fn first_matching_cors_rule_applies() {
    let parse =
        |rules: &str| Cors::parse(format!("<CORSConfiguration>{rules}</CORSConfiguration>").as_bytes());
    let rule = |origin: &str, method: &str, more: &str| {
        format!(
            "<CORSRule><AllowedOrigin>{origin}</AllowedOrigin><AllowedMethod>{method}</AllowedMethod>{more}</CORSRule>"
        )
    };
    let rules = rule(
        "https://*.a.test",
        "PUT",
        "<AllowedHeader>X-Amz-*</AllowedHeader>",
    ) + &rule("*", "GET", "");
    let cors = parse(&rules).unwrap();
    for (origin, method, headers, permitted) in [
        (
            "https://b.a.test",
            "PUT",
            "x-amz-date, X-AMZ-meta-a",
            Some("https://b.a.test"),
        ),
        ("https://b.a.test", "PUT", "x-amz-date, range", None),
        ("https://b.a.test", "GET", "", Some("*")),
        ("https://b.a.test.other", "PUT", "", None),
        ("https://a.test", "PUT", "", None),
        ("null", "DELETE", "", None),
    ] {
        let found = cors.permit(CrossOrigin {
            origin,
            method,
            headers,
        });
        let found = found
            .as_ref()
            .map(|headers| headers["access-control-allow-origin"].to_str().unwrap());
        assert_eq!(found, permitted, "{origin} {method} {headers}");
    }
    for invalid in [
        String::new(),
        rule("*.*", "GET", ""),
        rule("*", "PATCH", ""),
        rule("*", "GET", "<AllowedHeaders>a</AllowedHeaders>"),
        rule("*", "GET", "<MaxAgeSeconds>-1</MaxAgeSeconds>"),
        rule("*", "GET", "").repeat(101),
        rule(&"a".repeat(70_000), "GET", ""),
    ] {
        assert!(parse(&invalid).is_err(), "{invalid}");
    }
}

/// Decodes a form for the bucket `b` whose policy has `conditions`, and returns its key and its file.
fn upload_form(
    conditions: &str,
    fields: &[(&str, &str)],
    file: &str,
    now_s: i64,
) -> Result<(String, Vec<u8>), Code> {
    let policy = format!(r#"{{"expiration": "1970-01-01T00:01:00.000Z", "conditions": [{conditions}]}}"#);
    let policy = BASE64_STANDARD.encode(policy);
    let mut body = String::new();
    for (name, value) in fields.iter().chain([&("Policy", policy.as_str())]) {
        body += &format!("--x\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n");
    }
    body += &format!(
        "--x\r\ncontent-disposition: form-data; filename=\"C:\\a; name=b\"; name=file\r\n\r\n{file}"
    );
    let decode = || -> Result<_, S3Error> {
        let mut reader = FieldReader::new("multipart/form-data; boundary=x")?;
        let (form, rest) = reader.read(body.as_bytes())?.unwrap();
        let mut upload = form.into_upload("b", now_s)?;
        let data = upload.decoder.decode(rest)?;
        upload.decoder.finish()?;
        Ok((upload.key.as_str().to_string(), data.to_vec()))
    };
    decode().map_err(|error| error.code)
}

#[test]
fn form_obeys_its_policy() {
    const CONDITIONS: &str = r#"{"bucket": "b"}, ["starts-with", "$key", "up/"], ["starts-with", "$Content-Type", "image/"],
        ["content-length-range", 2, "4"]"#;
    const FILE: &str = "\r\n--\r\n--x--\r\n";
    let key = ("key", "up/${filename}");
    let kind = ("Content-Type", "image/png");
    let stored = upload_form(CONDITIONS, &[key, kind, ("x-ignore-a", "")], FILE, 60);
    assert_eq!(stored, Ok(("up/a; name=b".into(), b"\r\n--".to_vec())));
    assert_eq!(
        upload_form(CONDITIONS, &[key, kind], FILE, 61),
        Err(Code::AccessDenied)
    );
    for (fields, code) in [
        (&[("key", "other"), kind][..], Code::AccessDenied),
        (&[key], Code::AccessDenied),
        (
            &[key, ("content-type", "image/png,text/html")],
            Code::AccessDenied,
        ),
        (&[key, kind, ("x-amz-meta-a", "b")], Code::AccessDenied),
        (&[("key", "up/../a"), kind], Code::InvalidKey),
        (&[kind], Code::InvalidArgument),
        (&[key, kind, ("KEY", "other")], Code::MalformedPOSTRequest),
        (
            &[key, kind, ("x-ignore-a", &"a".repeat(64 << 10))],
            Code::MaxPostPreDataLengthExceededError,
        ),
    ] {
        assert_eq!(upload_form(CONDITIONS, fields, FILE, 0), Err(code), "{code:?}");
    }
    for (file, code) in [
        ("a\r\n--x--", Code::EntityTooSmall),
        ("abcde", Code::EntityTooLarge),
        ("abc\r\n--x", Code::IncompleteBody),
        ("abc\r\n--xyz", Code::MalformedPOSTRequest),
    ] {
        assert_eq!(
            upload_form(CONDITIONS, &[key, kind], file, 0),
            Err(code),
            "{file}"
        );
    }
    for (old, new, code) in [
        (r#""b"}"#, r#""other"}"#, Code::AccessDenied),
        (r#"{"bucket": "b"},"#, "", Code::AccessDenied),
        ("content-length-range", "unknown", Code::InvalidPolicyDocument),
        ("2,", "-2,", Code::InvalidPolicyDocument),
        (r#""4"]"#, r#""4"],,"#, Code::InvalidPolicyDocument),
    ] {
        assert_eq!(
            upload_form(&CONDITIONS.replace(old, new), &[key, kind], FILE, 0),
            Err(code),
            "{new}"
        );
    }
}

#[test]
fn policy_may_have_trailing_commas() {
    let conditions = r#"{"bucket": "b",}, ["eq", "$key", "\"\$,]", ], "#;
    let stored = upload_form(conditions, &[("key", "\"$,]")], "\r\n--x--", 0);
    assert_eq!(stored, Ok(("\"$,]".into(), Vec::new())));
}

#[test]
fn file_name_may_have_quotes() {
    for (sent, key) in [
        (r#"12\" record.txt"#, r#"k12" record.txt"#),
        (r#"a\"; name=\"b"#, r#"ka"; name="b"#),
        (r#"C:\\a\\\"b\""#, r#"k"b""#),
        (r"ends\", "k"),
    ] {
        let part = "--x\r\nContent-Disposition: form-data; name=";
        let body = format!("{part}key\r\n\r\nk${{filename}}\r\n{part}file; filename=\"{sent}\"\r\n\r\n");
        let mut reader = FieldReader::new("multipart/form-data; boundary=x").unwrap();
        let (form, _) = reader.read(body.as_bytes()).unwrap().unwrap();
        assert_eq!(form.into_upload("b", 0).unwrap().key.as_str(), key);
    }
}

#[test]
fn form_in_tiny_frames_takes_linear_time() {
    let head = format!(
        "--x\r\n{}Content-Disposition: form-data; name=a\r\n\r\n",
        "a:\r\n".repeat(8000)
    );
    let mut reader = FieldReader::new("multipart/form-data; boundary=x").unwrap();
    let began = std::time::Instant::now();
    assert!(reader.read(head.as_bytes()).unwrap().is_none());
    assert!((0..30_000).all(|_| reader.read(b"a").unwrap().is_none()));
    // Parsing the headers again for each frame takes minutes.
    assert!(began.elapsed().as_secs() < 20);
}
