//! S3 requests: keys are never rewritten, no signature is valid by accident, and a body means the same
//! however it is split into frames.

use axum::http::{HeaderMap, Request};
use bytes::Bytes;
use quorumfs_node_gateway::files::path::joined;
use quorumfs_node_gateway::s3::syntax::address::{Address, copy_source};
use quorumfs_node_gateway::s3::syntax::checksums::Expected;
use quorumfs_node_gateway::s3::syntax::chunked::Decoder;
use quorumfs_node_gateway::s3::syntax::cors::{Cors, CrossOrigin};
use quorumfs_node_gateway::s3::syntax::error::RequestLabel;
use quorumfs_node_gateway::s3::syntax::head::{self, Head};
use quorumfs_node_gateway::s3::syntax::listing::{ListVersion, Listing};
use quorumfs_node_gateway::s3::syntax::object_headers;
use quorumfs_node_gateway::s3::syntax::tags::Tags;
use quorumfs_node_gateway::s3::syntax::uri::encode_path;
use quorumfs_node_gateway::s3::syntax::xml::{self, Xml};
use quorumfs_node_gateway::s3::syntax::{multipart, settings, unsupported};

/// Treats `input` as the head of a request, as an `aws-chunked` body and as an XML body.
pub fn check(input: &[u8]) {
    if let Some(head) = parse_head(&String::from_utf8_lossy(input)) {
        check_head(head);
    }
    assert_eq!(decode(input, 1), decode(input, usize::MAX));
    if let Ok(document) = xml::parse(input, "CompleteMultipartUpload")
        && let Ok(completion) = multipart::Completion::parse(&HeaderMap::new(), Some(document))
    {
        assert!(completion.numbers().is_sorted());
    }
    let _ = settings::is_public_policy(input, "b");
    if let Ok(cors) = Cors::parse(input) {
        let _ = cors.permit(CrossOrigin {
            origin: "http://ä.b",
            method: "PUT",
            headers: "a, x-b",
        });
        assert_eq!(Cors::parse(cors.document().finish().as_bytes()), Ok(cors));
    }
    if let Ok(tags) = xml::parse(input, "Tagging").and_then(|document| Tags::from_document(&document)) {
        assert_eq!(Tags::from_header(&tags.header()), Ok(tags));
    }
    if let Ok(document) = xml::parse(input, "Delete") {
        for key in document.all("Object").filter_map(|object| object.text_of("Key")) {
            let mut response = Xml::new("Deleted");
            response.text("Key", key);
            let again = xml::parse(response.finish().as_bytes(), "Deleted").expect("well-formed XML");
            assert_eq!(again.text_of("Key"), Some(key));
        }
    }
}

fn parse_head(text: &str) -> Option<Head> {
    let mut lines = text.lines();
    let (method, uri) = lines.next()?.split_once(' ')?;
    let mut request = Request::builder().method(method).uri(uri);
    for (name, value) in lines.filter_map(|line| line.split_once(':')) {
        request = request.header(name, value);
    }
    Head::parse(request.body(()).ok()?.into_parts().0, &[])
        .inspect_err(|error| {
            drop(roxmltree::Document::parse(&error.to_xml(&RequestLabel::new(uri))).expect("well-formed XML"))
        })
        .ok()
}

fn check_head(head: Head) {
    if let Ok(range) = multipart::copied_range(&head.headers, 10) {
        assert!(range.start < range.end && range.end <= 10);
    }
    let _ = unsupported::check_headers(&head.headers);
    let _ = head::text(&head.headers, "x-amz-copy-source").map(copy_source);
    let _ = Expected::of(&head.headers).map(|expected| expected.verify_bytes(b"", |_| None));
    let _ = object_headers::from_request(&head.headers);
    let _ = object_headers::overrides(&head.parameters);
    let _ = multipart::requested_checksum(&head.headers);
    let _ = Listing::parse(ListVersion::V2, &head.parameters).map(|listing| listing.query(&[]));
    if let Some(signature) = head.signature {
        assert!(signature.verify("secret", 0).is_err());
    }
    if let Address::Object(bucket, key) = head.address {
        assert_eq!(joined(key.names()), key.as_str().trim_end_matches('/').as_bytes());
        let path = encode_path(&[bucket.as_bytes(), key.as_str().as_bytes()].join(&b'/'));
        assert_eq!(copy_source(&path), Ok((bucket, key)));
    }
}

/// Returns the data and the value of the trailer.
fn decode(body: &[u8], frame_bytes: usize) -> Option<(Vec<u8>, String)> {
    let mut decoder = Decoder::new(None, Some("t".into()));
    let mut data = Vec::new();
    for mut frame in body.chunks(frame_bytes).map(Bytes::copy_from_slice) {
        while let Some(part) = decoder.decode(&mut frame).ok()? {
            data.extend_from_slice(&part);
        }
    }
    let (_, value) = decoder.finish().ok()?.expect("the announced trailer");
    Some((data, value))
}

/// Returns valid inputs.
pub fn seeds() -> Vec<Vec<u8>> {
    crate::texts(&[
        "PUT /b/a%20b/%C3%A4?partNumber=1&uploadId=2\nx-amz-copy-source:/b/k?versionId=null\nx-amz-acl:private",
        "PUT /k/\nhost:b.localhost:1\ncontent-encoding:aws-chunked,gzip\nx-amz-decoded-content-length:3\n\
         x-amz-content-sha256:STREAMING-UNSIGNED-PAYLOAD-TRAILER\nx-amz-trailer:x-amz-checksum-crc32",
        "GET /b?acl\ndate:Thu, 01 Jan 1970 00:00:00 GMT\nx-amz-content-sha256:UNSIGNED-PAYLOAD\n\
         authorization:AWS4-HMAC-SHA256 Credential=k/19700101/r/s3/aws4_request,SignedHeaders=date;host,Signature=00",
        "GET /b/k?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=k/19700101/r/s3/aws4_request&X-Amz-Date=19700101T000000Z\
         &X-Amz-Expires=9&X-Amz-SignedHeaders=host&X-Amz-Signature=00",
        "3\r\na\nc\r\n1;chunk-signature=00\r\nd\r\n0\r\nt:v\r\nx-amz-trailer-signature:00\r\n\r\n",
        "PUT /b/k?partNumber=1&uploadId=2\nx-amz-copy-source:/b/k\nx-amz-copy-source-range:bytes=1-9",
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>d41d8cd98f00b204e9800998ecf8427e</ETag>\
         <ChecksumCRC32>AAAAAA==</ChecksumCRC32></Part></CompleteMultipartUpload>",
        "GET /b?list-type=2&prefix=a/&delimiter=/&max-keys=1&continuation-token=YQ&response-content-type=a",
        "PUT /b/k\nx-amz-meta-a:b\nx-amz-checksum-crc32:AAAAAA==\nx-amz-checksum-algorithm:CRC32",
        "<Delete xmlns='a'><Object><Key> a&amp;&#13;<![CDATA[<]]><!--b-->ä</Key></Object></Delete>",
        "<Delete><Object><Key>\u{1}&#2;&#x1f;\u{fdd0}&#xFDD0;<![CDATA[&#1;]]></Key></Object></Delete>",
        "PUT /b/k?AWSAccessKeyId=k&Signature=c2ln&Expires=9&content-type=a&x-amz-tagging=a%3Db\nx-amz-meta-a:b",
        r#"{"Statement":[{"Effect":"Allow","Principal":{"AWS":"*"},"Action":"s3:GetObject","Resource":"arn:aws:s3:::b/*"}]}"#,
        "<Tagging><TagSet><Tag><Key>a+</Key><Value>ä&amp;</Value></Tag></TagSet></Tagging>",
        "<CORSConfiguration><CORSRule><ID>a</ID><AllowedOrigin>http://*.b</AllowedOrigin><AllowedMethod>PUT</AllowedMethod>\
         <AllowedHeader>*</AllowedHeader><ExposeHeader>ETag</ExposeHeader><MaxAgeSeconds>1</MaxAgeSeconds></CORSRule></CORSConfiguration>",
    ])
}
