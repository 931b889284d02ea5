//! The settings of the features that QuorumFS lacks, such as ACLs and lifecycle rules. Clients read, set and
//! remove them in the course of ordinary work.
//!
//! Invariant: each setting always has the value that it has in a private bucket without versioning. A request
//! succeeds if it asks for that value, and fails if it asks for any other. Only a public bucket differs, in
//! its policy and in the ACLs of its objects. The table also names the
//! [stored settings](super::access_settings), which their handlers read and check.

use serde_json::{Value, json};

use super::access_settings::{Ownership, PublicAccessBlock};
use super::address::Address;
use super::error::{Code, S3Error};
use super::unsupported;
use super::uri::Parameters;
use super::xml::{Element, OWNER, Xml};

/// The response to reading a setting.
#[derive(Clone, Copy, Debug)]
enum Reading {
    /// An error. Such a setting can be deleted, without effect.
    Absent(Code),
    /// Its document without content.
    Empty,
    /// Its document with this one element.
    Element(&'static str, &'static str),
    /// An empty list of configurations, or an error if the request names one.
    List(&'static str),
    /// An empty list of annotations, or an error if the request names one.
    Annotations,
    PrivateAcl,
}

/// A setting of a bucket or an object.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// The parameter that selects it.
    pub name: &'static str,
    /// The outermost element of its document; empty if no XML document can be honoured.
    pub root: &'static str,
    reading: Reading,
    /// The innermost elements that ask for nothing new, as `NAME=TEXT`. The text `*` stands for any.
    defaults: &'static str,
}

const fn setting(
    name: &'static str,
    root: &'static str,
    reading: Reading,
    defaults: &'static str,
) -> Setting {
    Setting {
        name,
        root,
        reading,
        defaults,
    }
}

const fn absent(name: &'static str, code: Code) -> Setting {
    setting(name, "", Reading::Absent(code), "")
}

const fn list(name: &'static str, root: &'static str) -> Setting {
    setting(name, "", Reading::List(root), "")
}

/// All buckets and objects have one owner, who has every permission.
const ACL: Setting = setting(
    "acl",
    "AccessControlPolicy",
    Reading::PrivateAcl,
    "ID=quorumfs DisplayName=* Permission=*",
);

const OF_BUCKETS: &[Setting] = &[
    ACL,
    setting(
        "accelerate",
        "AccelerateConfiguration",
        Reading::Empty,
        "Status=Suspended",
    ),
    list("analytics", "ListBucketAnalyticsConfigurationResult"),
    absent("encryption", Code::ServerSideEncryptionConfigurationNotFoundError),
    list(
        "intelligent-tiering",
        "ListBucketIntelligentTieringConfigurationsOutput",
    ),
    list("inventory", "ListInventoryConfigurationsResult"),
    setting(
        "lifecycle",
        "LifecycleConfiguration",
        Reading::Absent(Code::NoSuchLifecycleConfiguration),
        "",
    ),
    setting("logging", "BucketLoggingStatus", Reading::Empty, ""),
    list("metrics", "ListMetricsConfigurationsResult"),
    setting("notification", "NotificationConfiguration", Reading::Empty, ""),
    absent("object-lock", Code::ObjectLockConfigurationNotFoundError),
    setting(
        "ownershipControls",
        Ownership::ROOT,
        Reading::Absent(Code::OwnershipControlsNotFoundError),
        "",
    ),
    absent("policy", Code::NoSuchBucketPolicy),
    absent("policyStatus", Code::NoSuchBucketPolicy),
    setting(
        "publicAccessBlock",
        PublicAccessBlock::ROOT,
        Reading::Absent(Code::NoSuchPublicAccessBlockConfiguration),
        "",
    ),
    absent("replication", Code::ReplicationConfigurationNotFoundError),
    setting(
        "requestPayment",
        "RequestPaymentConfiguration",
        Reading::Element("Payer", "BucketOwner"),
        "Payer=BucketOwner",
    ),
    setting(
        "tagging",
        "Tagging",
        Reading::Absent(Code::NoSuchTagSet),
        "TagSet=",
    ),
    setting(
        "versioning",
        "VersioningConfiguration",
        Reading::Empty,
        "Status=Suspended MfaDelete=Disabled",
    ),
    absent("website", Code::NoSuchWebsiteConfiguration),
];

const OF_OBJECTS: &[Setting] = &[
    ACL,
    setting("annotation", "", Reading::Annotations, ""),
    absent("legal-hold", Code::NoSuchObjectLockConfiguration),
    absent("retention", Code::NoSuchObjectLockConfiguration),
];

impl Setting {
    /// Returns the setting of `address` that `parameters` name.
    pub fn named_in(address: &Address, parameters: &Parameters) -> Option<Setting> {
        match address {
            Address::Service => None,
            Address::Bucket(_) => Setting::of_bucket(parameters),
            Address::Object(..) => Setting::of_object(parameters),
        }
    }

    /// Like [`Setting::named_in`], for a bucket.
    pub fn of_bucket(parameters: &Parameters) -> Option<Setting> {
        OF_BUCKETS
            .iter()
            .find(|setting| parameters.has(setting.name))
            .copied()
    }

    /// Like [`Setting::named_in`], for an object.
    pub fn of_object(parameters: &Parameters) -> Option<Setting> {
        OF_OBJECTS
            .iter()
            .find(|setting| parameters.has(setting.name))
            .copied()
    }

    /// Whether there is a document that can be honoured.
    pub fn may_be_set(self) -> bool {
        !self.root.is_empty() || self.name == "policy"
    }

    /// Whether a bucket can be without the setting, so that deleting it succeeds.
    pub fn may_be_deleted(self) -> bool {
        matches!(self.reading, Reading::Absent(_))
    }

    /// Returns the response to reading the setting.
    pub fn read(self, parameters: &Parameters) -> Result<Xml, S3Error> {
        let absent = |code: Code| {
            Err(code.because(format!(
                "?{} is not configured, and QuorumFS does not support it",
                self.name
            )))
        };
        let mut xml = Xml::new(match self.reading {
            Reading::List(root) => root,
            Reading::Annotations => "ListObjectAnnotationsOutput",
            _ => self.root,
        });
        match self.reading {
            Reading::Absent(code) => return absent(code),
            Reading::List(_) if parameters.has("id") => return absent(Code::NoSuchConfiguration),
            Reading::List(_) => xml.text("IsTruncated", false),
            Reading::Annotations if parameters.has("annotationName") => {
                return absent(Code::NoSuchAnnotation);
            }
            Reading::Annotations => xml.open("Annotations").close().text("AnnotationCount", 0),
            Reading::Empty => &mut xml,
            Reading::Element(name, text) => xml.text(name, text),
            Reading::PrivateAcl => return Ok(acl(Readers::Owner)),
        };
        Ok(xml)
    }

    /// Checks that `document` asks for nothing but the present value.
    pub fn check(self, document: &Element) -> Result<(), S3Error> {
        // An ACL replaces the present one, so without this grant it would take permissions from the owner.
        let mut grants = document
            .all("AccessControlList")
            .flat_map(|list| list.all("Grant"));
        let is_complete = self.name != ACL.name
            || grants.any(|grant| grant.text_of("Permission").map(str::trim) == Some("FULL_CONTROL"));
        if is_complete && document.children.iter().all(|element| self.is_default(element)) {
            return Ok(());
        }
        let mut error = unsupported::parameter(self.name);
        if self.name == ACL.name {
            error.code = Code::AccessControlListNotSupported;
            error.message = format!(
                "an ACL must give the owner '{OWNER}' FULL_CONTROL, and name nobody else; {}",
                error.message
            );
        }
        Err(error)
    }

    fn is_default(self, element: &Element) -> bool {
        if !element.children.is_empty() {
            return element.children.iter().all(|child| self.is_default(child));
        }
        let mut defaults = self.defaults.split(' ').filter_map(|pair| pair.split_once('='));
        defaults.any(|(name, text)| name == element.name && (text == "*" || text == element.text.trim()))
    }
}

/// Who may read an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readers {
    /// The holders of tokens.
    Owner,
    /// Anybody, because the bucket is public.
    Anybody,
}

const ALL_USERS: &str = "http://acs.amazonaws.com/groups/global/AllUsers";

/// Returns the ACL of a bucket or an object.
pub fn acl(readers: Readers) -> Xml {
    let mut xml = Xml::new(ACL.root);
    xml.owner("Owner")
        .open("AccessControlList")
        .open("Grant")
        .owner(r#"Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser""#)
        .text("Permission", "FULL_CONTROL")
        .close();
    if readers == Readers::Anybody {
        xml.open("Grant")
            .open(r#"Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="Group""#)
            .text("URI", ALL_USERS)
            .close()
            .text("Permission", "READ");
    }
    xml
}

/// Removes the grants that let anybody read from an ACL, and returns the readers that it asks for.
pub fn take_readers(acl: &mut Element) -> Readers {
    let is_public = |grant: &mut Element| {
        grant.text_of("Permission") == Some("READ")
            && grant
                .all("Grantee")
                .any(|one| one.text_of("URI") == Some(ALL_USERS))
    };
    let lists = acl.children.iter_mut();
    match lists
        .map(|list| list.children.extract_if(.., is_public).count())
        .sum()
    {
        0_usize => Readers::Owner,
        _ => Readers::Anybody,
    }
}

/// Returns the policy that describes a public bucket.
pub fn public_policy(bucket: &str) -> Value {
    let statement = json!({
        "Effect": "Allow",
        "Principal": {"AWS": ["*"]},
        "Action": ["s3:GetObject"],
        "Resource": [format!("arn:aws:s3:::{bucket}/*")],
    });
    json!({"Version": "2012-10-17", "Statement": [statement]})
}

/// Whether `text` is a spelling of [`public_policy`].
pub fn is_public_policy(text: &[u8], bucket: &str) -> bool {
    /// Drops labels, and the wrappers that a single value may have.
    fn plain(value: Value) -> Value {
        match value {
            Value::Array(mut list) if list.len() == 1 => plain(list.remove(0)),
            Value::Object(fields) if fields.len() == 1 && fields.contains_key("AWS") => {
                plain(fields["AWS"].clone())
            }
            Value::Object(mut fields) => {
                fields.retain(|name, _| !matches!(name.as_str(), "Id" | "Sid" | "Version"));
                fields
                    .into_iter()
                    .map(|(name, value)| (name, plain(value)))
                    .collect()
            }
            other => other,
        }
    }
    serde_json::from_slice(text).is_ok_and(|policy| plain(policy) == plain(public_policy(bucket)))
}
