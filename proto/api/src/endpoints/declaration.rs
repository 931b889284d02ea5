//! The syntax of a declaration. It expands to constants and one inline function, so that an endpoint costs
//! the build almost nothing.

/// Declares the endpoints of one tag of the OpenAPI document. The comment of each is its summary and its
/// description there. Its keys have this order, and only `route`, `requires` and `statuses` are mandatory:
///
/// | Key | Value |
/// |---|---|
/// | `derive` | A trait for the request's type |
/// | `route` | The methods and the path |
/// | `empty_path`, `requires`, `backup_jobs`, `recorded` | See [`Route`](super::Route) |
/// | `parameters` | The request's fields with their descriptions. Those that the path lacks form the query. `as` gives a narrower [`Format`](super::description::Format) |
/// | `headers` | The headers of the request |
/// | `body` | The JSON body, which is the request's field `body` |
/// | `raw_body` | A body of bytes, with its description if it needs one |
/// | `response` | The body of a success. `as` lists its [`Content`](super::description::Content), unless that is the type's schema |
/// | `response_headers` | The headers of a success |
/// | `statuses` | Numbers with descriptions, or constants such as [`NO_LEADER`](super::description::NO_LEADER). Those of authorization and of JSON bodies are implied |
macro_rules! endpoints {
    (
        tag: $tag:literal;
        $(
            $(#[doc = $doc:literal])+
            $name:ident $(<$lifetime:lifetime>)? {
                $(derive: $derive:ident,)?
                route: $($method:ident)|+ $path:literal,
                $(empty_path: $empty_path:expr,)?
                requires: $access:ident $(($scope:ident))?,
                $(backup_jobs: $backup_jobs:ident,)?
                $(recorded: $recorded:ident,)?
                $(parameters: { $($field:ident: $type:ty = $meaning:literal $(as $format:expr)?),+ $(,)? },)?
                $(headers: $headers:expr,)?
                $(body: &$body_lifetime:lifetime $body:ident,)?
                $(raw_body: $raw_body:expr,)?
                $(response: $response:ident $(<$item:ident>)? $(as $content:expr)?,)?
                $(response_headers: $response_headers:expr,)?
                statuses: [$($status:tt $(=> $reason:literal)?),+ $(,)?],
            }
        )+
    ) => {
        pub(super) const DECLARATIONS: &[$crate::endpoints::description::Declaration] = &[$($name::DECLARATION),+];

        $(
            endpoints!(@struct [$(#[doc = $doc])+ #[derive(Clone, Copy $(, $derive)?)]] $name [$($lifetime)?]
                $($(#[doc = $meaning] pub $field: $type,)+)?
                $(#[doc = "The body."] pub body: &$body_lifetime $body,)?
            );

            const _: () = {
                use $crate::endpoints::{description, request, route};

                impl$(<$lifetime>)? $name$(<$lifetime>)? {
                    #[doc = concat!("The route `", $path, "`.")]
                    pub const ROUTE: &'static route::Route = &route::Route {
                        methods: &[$(route::Method::$method),+],
                        path: $path,
                        empty_path: endpoints!(@first $([&$empty_path])? [&[]]),
                        requires: route::RequiredAccess::$access $(($crate::access::Scope::$scope))?,
                        backup_jobs: endpoints!(@first $([route::BackupJobs::$backup_jobs])? [route::BackupJobs::Refused]),
                        recorded: endpoints!(@first $([route::Recorded::$recorded])? [route::Recorded::IfAdministrative]),
                    };

                    const DECLARATION: description::Declaration = description::Declaration {
                        route: Self::ROUTE,
                        tag: $tag,
                        comment: concat!($($doc, "\n"),+),
                        parameters: &[$($(description::Field {
                            name: stringify!($field),
                            meaning: $meaning,
                            format: endpoints!(@first $([$format])? [<$type as request::Parameter>::FORMAT]),
                        }),+)?],
                        headers: endpoints!(@first $([&$headers])? [&[]]),
                        body: endpoints!(@first
                            $([Some(description::Body { meaning: None, content: endpoints!(@json $body) })])?
                            $([Some(description::Body { meaning: $raw_body, content: description::BYTES })])?
                            [None]
                        ),
                        response: endpoints!(@first $($([&$content])? [&[endpoints!(@json $response $($item)?)]])? [&[]]),
                        response_headers: endpoints!(@first $([&$response_headers])? [&[]]),
                        statuses: &[$(endpoints!(@first $([description::Status($status, $reason)])? [$status])),+],
                    };
                }

                impl$(<$lifetime>)? request::Request for $name$(<$lifetime>)? {
                    type Response = endpoints!(@first $([$response $(<$item>)?])? [()]);

                    #[inline]
                    fn encode(&self) -> serde_json::Result<request::Encoded> {
                        Ok(request::Encoded {
                            route: Self::ROUTE,
                            arguments: endpoints!(@first $([{
                                let mut arguments = Vec::new();
                                $(request::Parameter::append(&self.$field, stringify!($field), &mut arguments);)+
                                arguments
                            }])? [Vec::new()]),
                            json: endpoints!(@first $([Some(serde_json::to_vec::<$body>(self.body)?)])? [None]),
                        })
                    }
                }
            };
        )+
    };

    // Selects the value of a key, or else the default that follows it.
    (@first [$($first:tt)+] $($others:tt)*) => { $($first)+ };

    (@struct [$($attributes:tt)+] $name:ident []) => { $($attributes)+ pub struct $name; };
    (@struct [$($attributes:tt)+] $name:ident [$($lifetime:lifetime)?] $($fields:tt)+) => {
        $($attributes)+ pub struct $name$(<$lifetime>)? { $($fields)+ }
    };

    (@json Vec $item:ident) => { description::Content(description::JSON, Some(description::list_of::<$item>)) };
    (@json Option $item:ident) => { description::Content(description::JSON, Some(description::optional::<$item>)) };
    (@json $type:ident) => { description::json::<$type>() };
}

pub(super) use endpoints;
