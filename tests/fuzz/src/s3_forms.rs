//! S3 form uploads: a form means the same however it is split into frames, and no policy is valid by
//! accident.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use quorumfs_node_gateway::s3::syntax::form::FieldReader;
use quorumfs_node_gateway::s3::syntax::policy::Policy;

/// Treats `input` as the body of a form, as its `Content-Type` and as its policy.
pub fn check(input: &[u8]) {
    let whole = decode(input, usize::MAX);
    for frame_bytes in [1, 7] {
        assert_eq!(decode(input, frame_bytes), whole);
    }
    let _ = FieldReader::new(&String::from_utf8_lossy(input));
    if let Ok(policy) = Policy::parse(&BASE64_STANDARD.encode(input)) {
        // No seed names this field, and mutations are far too short to spell it.
        let fields = BTreeMap::from([("q7vz-unnamed-field".to_string(), String::new())]);
        assert!(policy.check(&fields, |text| Some(text.into()), 0).is_err());
    }
}

/// Returns the key, the headers and the file.
fn decode(body: &[u8], frame_bytes: usize) -> Option<(String, Vec<u8>)> {
    let mut reader = FieldReader::new("multipart/form-data; boundary=x").expect("a valid type");
    let mut frames = body.chunks(frame_bytes).map(Bytes::copy_from_slice);
    let (form, rest) = loop {
        if let Some(found) = reader.read(&frames.next()?).ok()? {
            break found;
        }
    };
    if let Some(signature) = form.signature().ok()? {
        assert!(signature.verify("secret", 0).is_err());
    }
    let mut upload = form.into_upload("b", 0).ok()?;
    let mut data = Vec::new();
    for frame in [rest].into_iter().chain(frames) {
        data.extend(upload.decoder.decode(frame).ok()?);
    }
    upload.decoder.finish().ok()?;
    Some((
        format!("{:?} {:?} {:?}", upload.key, upload.headers, upload.success),
        data,
    ))
}

/// Returns valid inputs.
pub fn seeds() -> Vec<Vec<u8>> {
    const POLICY: &str = r#"{"expiration":"2000-01-01T00:00:00Z","conditions":[{"bucket":"b"},["starts-with","$key",""],["content-length-range",1,9],]}"#;
    let form = |fields: &[(&str, &str)]| {
        let field = |(name, value): &(&str, &str)| {
            format!("--x\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
        };
        String::from_iter(fields.iter().map(field))
            + "--x\r\nContent-Disposition: form-data; name=file; filename=\"a\\b\\\"\"\r\n\r\n\r\n-\r\n--\r\n--x--\r\n"
    };
    let key = ("key", "k/${filename}");
    let policy = BASE64_STANDARD.encode(POLICY);
    let seeds = [
        form(&[
            key,
            (
                "tagging",
                "<Tagging><TagSet><Tag><Key>a</Key><Value/></Tag></TagSet></Tagging>",
            ),
        ]),
        form(&[
            key,
            ("Content-Type", "a/b"),
            ("success_action_redirect", "http://a/"),
        ]),
        form(&[
            key,
            ("policy", &policy),
            ("AWSAccessKeyId", "k"),
            ("signature", "c2ln"),
        ]),
        form(&[
            key,
            ("policy", &policy),
            ("x-amz-algorithm", "AWS4-HMAC-SHA256"),
            ("x-amz-credential", "k/19700101/r/s3/aws4_request"),
            ("x-amz-date", "19700101T000000Z"),
            ("x-amz-signature", "00"),
        ]),
        POLICY.to_string(),
        "multipart/form-data; a=b; boundary=\"x;y\"".to_string(),
    ];
    seeds.map(String::into_bytes).to_vec()
}
