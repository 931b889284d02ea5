//! Generates the OpenAPI document from the declarations.
//!
//! It adds what follows from rules: the IDs of operations, the errors of authorization and of JSON bodies,
//! and the body of every error.

use std::collections::BTreeMap;

use utoipa::openapi::path::{Operation, OperationBuilder, ParameterBuilder, ParameterIn};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::schema::{OneOfBuilder, SchemaType};
use utoipa::openapi::{
    self, ArrayBuilder, HeaderBuilder, HttpMethod, ObjectBuilder, Ref, RefOr, Required, Response,
    ResponseBuilder, Schema, Type,
};
use utoipa::{OpenApi, PartialSchema as _, ToSchema};

use super::route::{Method, RequiredAccess, Route};
use crate::errors::ErrorBody;

#[derive(OpenApi)]
#[openapi(
    info(
        title = "QuorumFS",
        description = "Access to the files of a QuorumFS cluster, and administration of its nodes. Any node can serve any file \
         request. Errors are JSON with a code, a message and a hint."
    ),
    tags(
        (name = "files", description = "Files and directories"),
        (name = "snapshots", description = "Snapshots, version history, restore and backup"),
        (name = "journal", description = "Who changed what"),
        (name = "node", description = "Status of this node"),
        (name = "membership", description = "Members of the cluster"),
        (name = "healing", description = "Recovery of missing data and repair of corrupt data"),
        (name = "internal", description = "Endpoints that require the cluster secret"),
        (name = "mounts", description = "The machines that have mounted the filesystem"),
        (name = "tokens", description = "API tokens, mount tokens, S3 keys and browser login"),
        (name = "users", description = "Users and groups"),
        (name = "metrics", description = "Counters, rates and latencies of this node"),
    )
)]
struct Frame;

/// An endpoint with all that the document says about it.
pub(super) struct Declaration {
    pub(super) route: &'static Route,
    pub(super) tag: &'static str,
    /// The lines of a doc comment. The first paragraph is the summary.
    pub(super) comment: &'static str,
    pub(super) parameters: &'static [Field],
    pub(super) headers: &'static [Header],
    pub(super) body: Option<Body>,
    /// The forms that the body of a success can have.
    pub(super) response: &'static [Content],
    pub(super) response_headers: &'static [Header],
    pub(super) statuses: &'static [Status],
}

/// A parameter in the path or in the query.
pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) meaning: &'static str,
    pub(super) format: Format,
}

/// The values of a parameter or a header.
#[derive(Clone, Copy)]
pub(super) enum Format {
    Text,
    /// Text that matches a regular expression.
    Matching(&'static str),
    /// Text, which may be given repeatedly.
    Texts,
    Flag,
    /// An integer within inclusive bounds.
    Between(u32, u32),
    /// A number of things.
    Count,
}

pub(super) struct Header {
    name: &'static str,
    meaning: &'static str,
    format: Format,
    is_required: bool,
}

impl Header {
    pub(super) const fn optional(name: &'static str, meaning: &'static str) -> Header {
        Header {
            name,
            meaning,
            format: Format::Text,
            is_required: false,
        }
    }

    pub(super) const fn required(name: &'static str, meaning: &'static str) -> Header {
        Header {
            is_required: true,
            ..Header::optional(name, meaning)
        }
    }

    pub(super) const fn with_format(self, format: Format) -> Header {
        Header { format, ..self }
    }

    fn schema(&self) -> RefOr<Schema> {
        let mut schema = self.format.schema();
        if !self.is_required
            && let RefOr::T(Schema::Object(object)) = &mut schema
            && let SchemaType::Type(own) = &object.schema_type
        {
            object.schema_type = SchemaType::Array(vec![own.clone(), Type::Null]);
        }
        schema
    }
}

/// The body of a request.
pub(super) struct Body {
    pub(super) meaning: Option<&'static str>,
    pub(super) content: Content,
}

/// The named schemas to which the operations refer.
type Schemas = BTreeMap<String, RefOr<Schema>>;

/// Returns a schema, and adds those to which it refers.
type SchemaSource = fn(&mut Schemas) -> RefOr<Schema>;

/// A media type, and the schema of a body that has it.
#[derive(Clone, Copy)]
pub(super) struct Content(pub(super) &'static str, pub(super) Option<SchemaSource>);

pub(super) const JSON: &str = "application/json";
pub(super) const ANY_JSON: Content = Content(JSON, None);
pub(super) const ANY_OBJECT: Content = Content(JSON, Some(|_| ObjectBuilder::new().into()));
pub(super) const STRINGS: Content = Content(JSON, Some(|_| Format::Texts.schema()));
pub(super) const TEXT: Content = Content("text/plain", Some(|_| Format::Text.schema()));
pub(super) const HTML: Content = Content("text/html", TEXT.1);
pub(super) const BYTES: Content = Content("application/octet-stream", Some(|_| array(u8::schema())));
pub(super) const TAR: Content = Content("application/x-tar", BYTES.1);
pub(super) const ZIP: Content = Content("application/zip", BYTES.1);

pub(super) const fn json<T: ToSchema>() -> Content {
    Content(JSON, Some(named::<T>))
}

fn named<T: ToSchema>(schemas: &mut Schemas) -> RefOr<Schema> {
    let mut found = vec![(T::name().into_owned(), T::schema())];
    T::schemas(&mut found);
    schemas.extend(found);
    Ref::from_schema_name(T::name()).into()
}

pub(super) fn list_of<T: ToSchema>(schemas: &mut Schemas) -> RefOr<Schema> {
    array(named::<T>(schemas))
}

pub(super) fn optional<T: ToSchema>(schemas: &mut Schemas) -> RefOr<Schema> {
    let null = ObjectBuilder::new().schema_type(Type::Null);
    OneOfBuilder::new().item(named::<T>(schemas)).item(null).into()
}

fn array(items: RefOr<Schema>) -> RefOr<Schema> {
    ArrayBuilder::new().items(items).into()
}

/// A status of a response, and its meaning.
#[derive(Clone, Copy)]
pub(super) struct Status(pub(super) u16, pub(super) &'static str);

pub(super) const INVALID_REQUEST: Status = Status(400, "The request is invalid");
pub(super) const NO_SUCH_PATH: Status = Status(404, "The path does not exist");
pub(super) const NO_SUCH_SNAPSHOT: Status = Status(404, "There is no such snapshot");
pub(super) const STARTING: Status = Status(503, "The node is still starting");
pub(super) const NO_LEADER: Status = Status(503, "There is no leader");
pub(super) const NO_QUORUM: Status = Status(503, "Timed out waiting for a quorum");

const OF_AUTHORIZATION: [Status; 3] = [
    Status(401, "The token is missing or invalid"),
    Status(403, "The token does not permit this request"),
    Status(
        503,
        "The node is still starting, or needs a majority to check the token",
    ),
];
const OF_JSON_BODIES: [Status; 2] = [
    Status(400, "The body is invalid"),
    Status(413, "The body is too large"),
];

pub(super) fn document(declarations: impl Iterator<Item = &'static Declaration>) -> openapi::OpenApi {
    let mut document = Frame::openapi();
    let schemas = &mut document.components.get_or_insert_default().schemas;
    for declaration in declarations {
        // OpenAPI has no wildcards.
        let path = declaration.route.path.replace('*', "");
        let words: Vec<&str> = path
            .split(['/', '{', '}', '.', '-'])
            .filter(|word| !word.is_empty())
            .collect();
        for method in declaration.route.methods {
            let mut operation = declaration.operation(schemas);
            operation.operation_id = Some(format!("{}_{}", method.name().to_lowercase(), words.join("_")));
            let method = match method {
                Method::Get => HttpMethod::Get,
                Method::Head => HttpMethod::Head,
                Method::Post => HttpMethod::Post,
                Method::Put => HttpMethod::Put,
                Method::Delete => HttpMethod::Delete,
            };
            document.paths.add_path_operation(&path, vec![method], operation);
        }
    }
    document
}

impl Declaration {
    fn operation(&self, schemas: &mut Schemas) -> Operation {
        let lines: Vec<&str> = self
            .comment
            .lines()
            .map(|line| line.strip_prefix(' ').unwrap_or(line))
            .collect();
        let comment = lines.join("\n");
        let mut paragraphs = comment.splitn(2, "\n\n");
        let mut operation = OperationBuilder::new()
            .tag(self.tag)
            .summary(paragraphs.next())
            .description(paragraphs.next());
        for field in self.parameters {
            let is_in_path = self.route.has_in_path(field.name);
            let place = if is_in_path {
                ParameterIn::Path
            } else {
                ParameterIn::Query
            };
            let parameter = parameter(field.name, field.meaning, field.format.schema());
            operation = operation.parameter(parameter.parameter_in(place).required(required(is_in_path)));
        }
        for header in self.headers {
            let parameter = parameter(header.name, header.meaning, header.schema());
            operation = operation.parameter(
                parameter
                    .parameter_in(ParameterIn::Header)
                    .required(required(header.is_required)),
            );
        }
        if let Some(Body { meaning, content }) = &self.body {
            let body = RequestBodyBuilder::new()
                .description(*meaning)
                .content(content.0, content.described(schemas))
                .required(Some(Required::True));
            operation = operation.request_body(Some(body.build()));
        }
        // A declared status comes last, and so replaces an implied one.
        for status in self.implied_statuses().iter().chain(self.statuses) {
            operation = operation.response(status.0.to_string(), self.response_with(*status, schemas));
        }
        operation.build()
    }

    fn implied_statuses(&self) -> Vec<Status> {
        let mut statuses = Vec::new();
        if self.route.requires != RequiredAccess::Public {
            statuses.extend(OF_AUTHORIZATION);
        }
        if self.body.as_ref().is_some_and(|body| body.content.0 == JSON) {
            statuses.extend(OF_JSON_BODIES);
        }
        statuses
    }

    fn response_with(&self, status: Status, schemas: &mut Schemas) -> Response {
        let mut response = ResponseBuilder::new().description(status.1);
        let contents = match status.0 {
            // A range is part of a file, which is the first form.
            206 => &self.response[..1],
            ..300 => self.response,
            300..400 => &[],
            400.. => &[json::<ErrorBody>()],
        };
        for content in contents {
            response = response.content(content.0, content.described(schemas));
        }
        for header in self.response_headers.iter().filter(|_| status.0 < 300) {
            let described = HeaderBuilder::new()
                .schema(Some(header.schema()))
                .description(Some(header.meaning));
            response = response.header(header.name, described.build());
        }
        response.build()
    }
}

fn parameter(name: &str, meaning: &str, schema: RefOr<Schema>) -> ParameterBuilder {
    ParameterBuilder::new()
        .name(name)
        .description(Some(meaning))
        .schema(Some(schema))
}

fn required(is_required: bool) -> Required {
    if is_required {
        Required::True
    } else {
        Required::False
    }
}

impl Content {
    fn described(self, schemas: &mut Schemas) -> openapi::Content {
        openapi::Content::new(self.1.map(|source| source(schemas)))
    }
}

impl Format {
    fn schema(self) -> RefOr<Schema> {
        match self {
            Format::Text => String::schema(),
            Format::Matching(pattern) => ObjectBuilder::new()
                .schema_type(Type::String)
                .pattern(Some(pattern))
                .into(),
            Format::Texts => array(String::schema()),
            Format::Flag => bool::schema(),
            Format::Between(least, most) => ObjectBuilder::new()
                .schema_type(Type::Integer)
                .format(Some(openapi::SchemaFormat::KnownFormat(
                    openapi::KnownFormat::Int32,
                )))
                .minimum(Some(least))
                .maximum(Some(most))
                .into(),
            Format::Count => u64::schema(),
        }
    }
}
