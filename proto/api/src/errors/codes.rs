//! The error codes of REST and WebDAV, with their HTTP statuses.
//!
//! Invariant: clients depend on the names and the statuses, so neither changes once it has been released.

use axum::http::StatusCode;

macro_rules! error_codes {
    ($($code:ident $name:literal $status:ident,)*) => {
        /// The code of an error in REST, in WebDAV or in the operations that all protocols share.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ErrorCode {
            $(#[doc = concat!("`", $name, "`")] $code,)*
            /// An S3 error that passes through a shared operation, such as a bad signature within an upload.
            S3 {
                /// The code as it is sent.
                name: &'static str,
                /// The status of responses with this code.
                status: StatusCode,
            },
        }

        impl ErrorCode {
            /// Returns the code as it is sent.
            pub fn name(self) -> &'static str {
                match self {
                    $(ErrorCode::$code => $name,)*
                    ErrorCode::S3 { name, .. } => name,
                }
            }

            /// Returns the usual status of responses with this code.
            pub(super) fn status(self) -> StatusCode {
                match self {
                    $(ErrorCode::$code => StatusCode::$status,)*
                    ErrorCode::S3 { status, .. } => status,
                }
            }
        }
    };
}

error_codes! {
    BadDiskPath "bad_disk_path" BAD_REQUEST,
    Body "body" UNSUPPORTED_MEDIA_TYPE,
    BodyRefused "body_refused" BAD_REQUEST,
    BodyTimeout "body_timeout" REQUEST_TIMEOUT,
    CertificateRevoked "certificate_revoked" FORBIDDEN,
    ChangedMeanwhile "changed_meanwhile" CONFLICT,
    ContentLength "content_length" BAD_REQUEST,
    CrossSite "cross_site" FORBIDDEN,
    CrossesQuota "crosses_quota" CONFLICT,
    DaysOutOfBounds "days_out_of_bounds" BAD_REQUEST,
    DiffersFromBackup "differs_from_backup" CONFLICT,
    DigestDiffers "digest_differs" BAD_REQUEST,
    DirectoryNotEmpty "directory_not_empty" CONFLICT,
    DiskRefused "disk_refused" CONFLICT,
    Excluded "excluded" CONFLICT,
    Exists "exists" CONFLICT,
    FileInUse "file_in_use" CONFLICT,
    ForeignCursor "foreign_cursor" CONFLICT,
    HasTokens "has_tokens" CONFLICT,
    HoldRefused "hold_refused" CONFLICT,
    HttpsRequired "https_required" BAD_REQUEST,
    IdInUse "id_in_use" CONFLICT,
    IdempotencyKey "idempotency_key" BAD_REQUEST,
    IdempotencyKeyReused "idempotency_key_reused" UNPROCESSABLE_ENTITY,
    IncompleteBody "incomplete_body" BAD_REQUEST,
    Internal "internal" INTERNAL_SERVER_ERROR,
    InvalidAddress "invalid_address" BAD_REQUEST,
    InvalidArgument "invalid_argument" BAD_REQUEST,
    InvalidChunk "invalid_chunk" BAD_REQUEST,
    InvalidDestination "invalid_destination" BAD_REQUEST,
    InvalidHeader "invalid_header" BAD_REQUEST,
    InvalidJson "invalid_json" BAD_REQUEST,
    InvalidLink "invalid_link" FORBIDDEN,
    InvalidLock "invalid_lock" BAD_REQUEST,
    InvalidMetadata "invalid_metadata" BAD_REQUEST,
    InvalidName "invalid_name" BAD_REQUEST,
    InvalidOwner "invalid_owner" BAD_REQUEST,
    InvalidParameter "invalid_parameter" BAD_REQUEST,
    InvalidPassword "invalid_password" BAD_REQUEST,
    InvalidPath "invalid_path" BAD_REQUEST,
    InvalidSchedule "invalid_schedule" BAD_REQUEST,
    InvalidScope "invalid_scope" BAD_REQUEST,
    InvalidSetting "invalid_setting" BAD_REQUEST,
    InvalidSettings "invalid_settings" BAD_REQUEST,
    InvalidWeight "invalid_weight" BAD_REQUEST,
    InvalidXml "invalid_xml" BAD_REQUEST,
    InvalidZone "invalid_zone" BAD_REQUEST,
    InvitationRefused "invitation_refused" CONFLICT,
    IoError "io_error" INTERNAL_SERVER_ERROR,
    IsADirectory "is_a_directory" CONFLICT,
    KeyInUse "key_in_use" CONFLICT,
    LengthMismatch "length_mismatch" BAD_REQUEST,
    LinkExpired "link_expired" GONE,
    LocalToken "local_token" CONFLICT,
    Locked "locked" LOCKED,
    LongLock "long_lock" BAD_REQUEST,
    MembershipRefused "membership_refused" CONFLICT,
    MethodNotAllowed "method_not_allowed" METHOD_NOT_ALLOWED,
    MountNotAllowed "mount_not_allowed" CONFLICT,
    MountTooOld "mount_too_old" CONFLICT,
    Multipart "multipart" UNSUPPORTED_MEDIA_TYPE,
    NameInUse "name_in_use" CONFLICT,
    NameTooLong "name_too_long" BAD_REQUEST,
    NoAuthority "no_authority" CONFLICT,
    NoChange "no_change" BAD_REQUEST,
    NoDigest "no_digest" BAD_REQUEST,
    NoDirectory "no_directory" CONFLICT,
    NoNodeThere "no_node_there" UNPROCESSABLE_ENTITY,
    NoQuota "no_quota" NOT_FOUND,
    NoScope "no_scope" NOT_FOUND,
    NoSecretConfigured "no_secret_configured" FORBIDDEN,
    NoSlots "no_slots" BAD_REQUEST,
    NoSnapshot "no_snapshot" NOT_FOUND,
    NoSpace "no_space" INSUFFICIENT_STORAGE,
    NoSuchBackupJob "no_such_backup_job" NOT_FOUND,
    NoSuchCertificate "no_such_certificate" NOT_FOUND,
    NoSuchChunk "no_such_chunk" NOT_FOUND,
    NoSuchDisk "no_such_disk" NOT_FOUND,
    NoSuchEndpoint "no_such_endpoint" NOT_FOUND,
    NoSuchGroup "no_such_group" NOT_FOUND,
    NoSuchInvitation "no_such_invitation" NOT_FOUND,
    NoSuchMachine "no_such_machine" NOT_FOUND,
    NoSuchMount "no_such_mount" NOT_FOUND,
    NoSuchToken "no_such_token" NOT_FOUND,
    NoSuchUser "no_such_user" NOT_FOUND,
    NoVersion "no_version" NOT_FOUND,
    NoWebhook "no_webhook" CONFLICT,
    NotADirectory "not_a_directory" CONFLICT,
    NotAFile "not_a_file" CONFLICT,
    NotExcluded "not_excluded" NOT_FOUND,
    NotFound "not_found" NOT_FOUND,
    NotInSnapshots "not_in_snapshots" NOT_FOUND,
    NotLocked "not_locked" CONFLICT,
    NotPermitted "not_permitted" FORBIDDEN,
    NotPublic "not_public" NOT_FOUND,
    NotReady "not_ready" SERVICE_UNAVAILABLE,
    NotSupported "not_supported" NOT_IMPLEMENTED,
    OntoItself "onto_itself" FORBIDDEN,
    OtherContent "other_content" CONFLICT,
    PartialUpload "partial_upload" BAD_REQUEST,
    PasswordRefused "password_refused" UNAUTHORIZED,
    PreconditionFailed "precondition_failed" PRECONDITION_FAILED,
    PublicAccessBlocked "public_access_blocked" CONFLICT,
    Purged "purged" CONFLICT,
    QuotaExceeded "quota_exceeded" INSUFFICIENT_STORAGE,
    RangeNotSatisfiable "range_not_satisfiable" RANGE_NOT_SATISFIABLE,
    ReadOnly "read_only" FORBIDDEN,
    Referenced "referenced" CONFLICT,
    RemovedMeanwhile "removed_meanwhile" CONFLICT,
    ReplicasOutOfBounds "replicas_out_of_bounds" BAD_REQUEST,
    Root "root" FORBIDDEN,
    RotationRefused "rotation_refused" CONFLICT,
    RunReplaced "run_replaced" CONFLICT,
    SecondsOutOfBounds "seconds_out_of_bounds" BAD_REQUEST,
    SecretRequired "secret_required" UNAUTHORIZED,
    SnapshotLocked "snapshot_locked" CONFLICT,
    SymbolicLink "symbolic_link" CONFLICT,
    TokenOfBackupJob "token_of_backup_job" CONFLICT,
    TokenRefused "token_refused" UNAUTHORIZED,
    TokenRequired "token_required" UNAUTHORIZED,
    TooLarge "too_large" PAYLOAD_TOO_LARGE,
    TooManyAttempts "too_many_attempts" TOO_MANY_REQUESTS,
    TooManyBackupJobs "too_many_backup_jobs" CONFLICT,
    TooManyBuckets "too_many_buckets" CONFLICT,
    TooManyInvitations "too_many_invitations" CONFLICT,
    TooManyKeys "too_many_keys" CONFLICT,
    TooManyLinks "too_many_links" CONFLICT,
    TooManyLocks "too_many_locks" INSUFFICIENT_STORAGE,
    TooManyOmissions "too_many_omissions" CONFLICT,
    TooManyRestores "too_many_restores" CONFLICT,
    TooManySnapshots "too_many_snapshots" CONFLICT,
    TooManyTokens "too_many_tokens" CONFLICT,
    TooManyUsers "too_many_users" CONFLICT,
    Unavailable "unavailable" SERVICE_UNAVAILABLE,
    UncommittedChanges "uncommitted_changes" CONFLICT,
    UploadUnderWay "upload_under_way" CONFLICT,
    VersionRequired "version_required" CONFLICT,
    WebhookFailed "webhook_failed" BAD_GATEWAY,
    WrongSecret "wrong_secret" FORBIDDEN,
}
