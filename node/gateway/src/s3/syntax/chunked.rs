//! Decodes `aws-chunked` bodies: chunks with optional signatures, followed by an optional trailer.
//!
//! Invariant: data is never buffered, whatever size a chunk declares. It is therefore returned before its
//! signature is verified, and must not take effect until [`Decoder::finish`] has succeeded.

use bytes::Bytes;
use ring::digest::{Context, SHA256};

use super::error::{Code, S3Error};
use super::signature::SignatureChain;

/// The maximum length of a chunk's header, and of everything after the last chunk.
const FRAMING_BYTES_MAX: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Expected {
    Header,
    /// This many bytes of data, at least one.
    Data(u64),
    EndOfChunk,
    Trailer,
}

/// The state of decoding one body.
pub struct Decoder {
    chain: Option<SignatureChain>,
    trailer_name: Option<String>,
    expected: Expected,
    framing: Vec<u8>,
    /// The digest and the claimed signature of the current chunk.
    digest: Context,
    signature: String,
}

impl Decoder {
    /// Creates a decoder that verifies signatures if there is a `chain`, and requires the trailer with the
    /// given lowercase name.
    pub fn new(chain: Option<SignatureChain>, trailer_name: Option<String>) -> Decoder {
        Decoder {
            chain,
            trailer_name,
            expected: Expected::Header,
            framing: Vec::new(),
            digest: Context::new(&SHA256),
            signature: String::new(),
        }
    }

    /// Takes the next data from `input`. Returns `None` when `input` is used up.
    pub fn decode(&mut self, input: &mut Bytes) -> Result<Option<Bytes>, S3Error> {
        while !input.is_empty() {
            if let Expected::Data(left) = self.expected {
                let data = input.split_to(left.min(input.len() as u64) as usize);
                if self.chain.is_some() {
                    self.digest.update(&data);
                }
                self.expected = match left - data.len() as u64 {
                    0 => Expected::EndOfChunk,
                    left => Expected::Data(left),
                };
                return Ok(Some(data));
            }
            let line_end = input.iter().position(|&byte| byte == b'\n');
            let part = input.split_to(line_end.map_or(input.len(), |at| at + 1));
            if self.framing.len() + part.len() > FRAMING_BYTES_MAX {
                return Err(malformed("a chunk header or the trailer is too long"));
            }
            self.framing.extend_from_slice(&part);
            if line_end.is_some() && self.expected != Expected::Trailer {
                self.expected = self.end_line()?;
            }
        }
        Ok(None)
    }

    fn end_line(&mut self) -> Result<Expected, S3Error> {
        let line = std::mem::take(&mut self.framing);
        if self.expected == Expected::EndOfChunk {
            if line != b"\r\n" {
                return Err(malformed("a chunk does not have the size that it declares"));
            }
            return self.verify_chunk().map(|()| Expected::Header);
        }
        let line = str::from_utf8(&line).unwrap_or_default().trim_end();
        let (size, signature) = line.split_once(";chunk-signature=").unwrap_or((line, ""));
        signature.clone_into(&mut self.signature);
        match u64::from_str_radix(size, 16) {
            Ok(0) => self.verify_chunk().map(|()| Expected::Trailer),
            Ok(size) => Ok(Expected::Data(size)),
            Err(_) => Err(malformed("a chunk does not begin with its size")),
        }
    }

    fn verify_chunk(&mut self) -> Result<(), S3Error> {
        let Some(chain) = &mut self.chain else {
            return Ok(());
        };
        let digest = std::mem::replace(&mut self.digest, Context::new(&SHA256));
        chain.verify_chunk(digest.finish().as_ref(), &self.signature)
    }

    /// Checks that the body was complete, and returns the name and value of its trailer.
    pub fn finish(self) -> Result<Option<(String, String)>, S3Error> {
        if self.expected != Expected::Trailer {
            return Err(malformed("it ends before its last chunk"));
        }
        let mismatch = || {
            Code::MalformedTrailerError
                .because("the body must end with exactly the trailer that x-amz-trailer announces")
        };
        let text = str::from_utf8(&self.framing).map_err(|_| mismatch())?;
        let mut awaited = self.trailer_name;
        let mut trailer = None;
        let mut signature = "";
        // SDKs differ in the line breaks that they send here.
        for line in text.lines().filter(|line| !line.is_empty()) {
            let (name, value) = line.split_once(':').ok_or_else(mismatch)?;
            if name.eq_ignore_ascii_case("x-amz-trailer-signature") {
                signature = value.trim();
            } else {
                let name = awaited.take_if(|awaited| awaited.eq_ignore_ascii_case(name));
                trailer = Some((name.ok_or_else(mismatch)?, value.trim().to_string()));
            }
        }
        if awaited.is_some() {
            return Err(mismatch());
        }
        if let (Some(mut chain), Some((name, value))) = (self.chain, &trailer) {
            chain.verify_trailer(name, value, signature)?;
        }
        Ok(trailer)
    }
}

fn malformed(reason: &str) -> S3Error {
    Code::IncompleteBody.because(format!(
        "the aws-chunked body is malformed: {reason}; nothing was stored"
    ))
}
