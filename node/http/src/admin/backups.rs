//! `/backups`: adds, lists and removes backup jobs, and begins and finishes their runs.
//!
//! Invariant: a job's token reaches only the routes with its own job's name, which the authorization layer
//! checks.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use quorumfs_api::backups::{
    BackupAuthority, BackupBegin, BackupContact, BackupFinish, BackupJobRequest, BackupJobView, NAME_RULE,
    NewBackupJob, is_job_name,
};
use quorumfs_api::endpoints;
use quorumfs_metadata::backups::{JOBS_MAX, Job, JobChange, JobSettings};
use quorumfs_metadata::{Credential, TokenId, TokenReach, TokenScope, View};
use quorumfs_node_cluster::administration::AdminRequest;
use quorumfs_node_gateway::files::authorship::{ActNote, Noted};
use quorumfs_node_gateway::files::error::{ApiError, ErrorCode};
use quorumfs_node_gateway::files::json_body::json_body;
use quorumfs_node_gateway::rest::list::no_directory;
use quorumfs_proto::{FsError, InodeNumber, Name, Sha256};
use ring::hmac;

use super::leader::{call_leader, confirmed_view, key_and_view};
use super::provenance::{self, Creator};
use super::{RequestBody, parts, refusal, token_store, tokens};
use quorumfs_node_shared::filesystem_id::filesystem_id;
use quorumfs_node_shared::node::{Components, Node};
use quorumfs_node_shared::token_text::{TokenText, parse_token_id};

/// Maximum size of a stored error, which becomes part of the status and of notifications.
const ERROR_BYTES_MAX: usize = 500;

fn no_job(name: &str) -> ApiError {
    ErrorCode::NoSuchBackupJob
        .because(format!("there is no backup job '{name}'"))
        .hint("`quorumfs backup list` on a node shows the jobs")
}

fn job_named(view: &View, name: &str) -> Result<(TokenId, Job), ApiError> {
    let found = view.backup_jobs().find(|(_, job)| job.settings.name == name);
    found
        .map(|(id, job)| (id, job.clone()))
        .ok_or_else(|| no_job(name))
}

async fn current_job(node: &Node, name: &str) -> Result<(TokenId, Job), ApiError> {
    job_named(&confirmed_view(parts(node)?).await?, name)
}

/// Commits a change through the leader. The caller explains a rejection, which is the inner error.
async fn change(node: &Node, id: TokenId, change: JobChange) -> Result<Result<(), FsError>, ApiError> {
    let decision = call_leader(node, AdminRequest::ChangeBackupJob(id, change)).await?;
    // The change is committed even if this fails; this node then only shows it a little later.
    let _ = parts(node)?.context.catch_up().await;
    Ok(decision.map(drop))
}

async fn contact(parts: &Components, name: &str) -> Result<BackupContact, ApiError> {
    let view = confirmed_view(parts).await?;
    let members = parts.context.consensus.members();
    let certificates = parts.context.transport.certificates();
    let restores = view.restores().map_err(|fault| refusal(fault.into()))?;
    let attempts = restores.into_iter().filter_map(|restore| restore.attempt);
    Ok(BackupContact {
        job: parts.describe_backup_job(&view, &job_named(&view, name)?.1),
        filesystem: filesystem_id(&view).unwrap_or_default(),
        http_addresses: Vec::from_iter(members.iter().map(|member| member.addresses.http.clone())),
        grpc_addresses: Vec::from_iter(members.iter().map(|member| member.addresses.grpc.clone())),
        certificates: certificates.map(|certificates| certificates.authority_pem()),
        needed_generations: Vec::from_iter(attempts.map(|attempt| attempt.generation)),
    })
}

pub(super) fn routes() -> super::Routes {
    super::Routes::default()
        .serve(endpoints::ListBackupJobs::ROUTE, list)
        .serve(endpoints::AddBackupJob::ROUTE, add)
        .serve(endpoints::GetBackupJob::ROUTE, show)
        .serve(endpoints::RemoveBackupJob::ROUTE, remove)
        .serve(endpoints::BeginBackup::ROUTE, begin)
        .serve(endpoints::FinishBackup::ROUTE, finish)
        .serve(endpoints::RecordBackupVerification::ROUTE, verified)
        .serve(endpoints::GetBackupAuthority::ROUTE, authority)
}

/// Serves `ListBackupJobs`.
async fn list(State(node): State<Arc<Node>>) -> Result<Json<Vec<BackupJobView>>, ApiError> {
    let parts = parts(&node)?;
    confirmed_view(parts).await?;
    Ok(Json(parts.backup_jobs()))
}

/// Serves `AddBackupJob`.
async fn add(
    State(node): State<Arc<Node>>,
    creator: Creator,
    body: RequestBody,
) -> Result<Noted<(StatusCode, Json<NewBackupJob>)>, ApiError> {
    let request: BackupJobRequest = json_body(body, r#"{"name": "vault", "interval_s": 86400}"#)?;
    let name = request.name;
    let directory = tokens::directory(&request.directory)?;
    if !is_job_name(&name) {
        return Err(ErrorCode::InvalidName.because(NAME_RULE));
    }
    if request.interval_s == 0 {
        return Err(ErrorCode::InvalidParameter.because("interval_s must be at least 1"));
    }
    if directory.iter().any(Name::is_of_snapshots) {
        return Err(ErrorCode::InvalidParameter.because("the directory of a job cannot be in a snapshot"));
    }
    let parts = parts(&node)?;
    // The filesystem's ID is derived from the key.
    key_and_view(parts).await?;
    let token = TokenText::random();
    let settings = JobSettings {
        name: name.clone(),
        secret: token.digest(),
        directory: directory.clone(),
        interval_s: request.interval_s,
        may_mount: request.allow_mount || directory.is_empty(),
    };
    change(&node, token.id, JobChange::Add(settings))
        .await?
        .map_err(|error| {
            match error {
            FsError::Exists => ErrorCode::Exists.because(
                format!("the backup job '{name}' already exists"),
            )
            .hint(
                "choose another name; for a new invitation or interval, run `quorumfs backup remove` first",
            ),
            FsError::NoSpace => ErrorCode::TooManyBackupJobs.because(
                format!("the limit of {JOBS_MAX} backup jobs has been reached"),
            )
            .hint("remove one with `quorumfs backup remove`"),
            FsError::NotFound | FsError::NotDirectory => no_directory(&directory)
                .hint("paths begin at the root of the filesystem, and do not include a mount point"),
            other => other.into(),
        }
        })?;
    provenance::record(&node, token.id, &creator.0).await?;
    let added = NewBackupJob {
        token: token.to_string(),
        contact: contact(parts, &name).await?,
    };
    let note = ActNote::named(&name);
    Ok(Noted(note, (StatusCode::CREATED, Json(added))))
}

/// Serves `GetBackupJob`.
async fn show(
    State(node): State<Arc<Node>>,
    Path(name): Path<String>,
    uri: Uri,
) -> Result<Json<BackupContact>, ApiError> {
    if uri.query() == Some("mount=true") {
        require_may_mount(&current_job(&node, &name).await?.1)?;
    }
    contact(parts(&node)?, &name).await.map(Json)
}

/// Serves `RemoveBackupJob`.
async fn remove(State(node): State<Arc<Node>>, Path(name): Path<String>) -> Result<StatusCode, ApiError> {
    let (id, _) = current_job(&node, &name).await?;
    change(&node, id, JobChange::Remove).await??;
    Ok(StatusCode::NO_CONTENT)
}

/// Serves `BeginBackup`.
async fn begin(
    State(node): State<Arc<Node>>,
    Path(name): Path<String>,
    body: RequestBody,
) -> Result<Json<BackupJobView>, ApiError> {
    let request: BackupBegin = json_body(body, r#"{"run": 4711, "contact_secret": "a random text"}"#)?;
    let (id, job) = current_job(&node, &name).await?;
    // A mount token sees no snapshot from before its directory was counted.
    if request.mount {
        allow_mount(&node, id, &job).await?;
    }
    let begin = JobChange::Begin {
        run: request.run,
        contact_key: Sha256::of(request.contact_secret.as_bytes()),
    };
    match change(&node, id, begin).await? {
        Ok(()) => Ok(Json(contact(parts(&node)?, &name).await?.job)),
        Err(FsError::NotFound) => {
            // The job may have been removed before its mount token was created.
            call_leader(&node, AdminRequest::RevokeMountToken(id)).await??;
            Err(no_job(&name))
        }
        Err(FsError::TooManyLinks) => Err(ErrorCode::TooManySnapshots
            .because("the limit of snapshots has been reached")
            .hint("delete some with `quorumfs snapshot delete`")),
        Err(FsError::Range) => Err(ErrorCode::TooManySnapshots
            .because("this filesystem has used all snapshot IDs that jobs may use")
            .hint("back up with `quorumfs snapshot create` and `quorumfs snapshot send`")),
        Err(other) => Err(other.into()),
    }
}

fn require_may_mount(job: &Job) -> Result<(), ApiError> {
    if job.settings.may_mount {
        return Ok(());
    }
    let message = format!(
        "the backup job '{}' may not mount its directory",
        job.settings.name
    );
    Err(ErrorCode::MountNotAllowed
        .because(message)
        .hint("remove the job, and add it again with --allow-mount"))
}

/// Makes the job's token a read-only mount token too.
async fn allow_mount(node: &Node, id: TokenId, job: &Job) -> Result<(), ApiError> {
    require_may_mount(job)?;
    let JobSettings {
        name,
        secret,
        directory,
        ..
    } = &job.settings;
    let credential = Credential {
        directory: directory.clone(),
        reach: TokenReach::Mount {
            root: InodeNumber::ROOT,
        },
        ..Credential::new(*secret, format!("backup {name}"), TokenScope::Read)
    };
    if token_store::store(node, id, &credential).await? {
        Ok(())
    } else {
        Err(ApiError::unavailable(
            "the cluster is still counting the files of the job's directory",
        ))
    }
}

/// Serves `FinishBackup`.
async fn finish(
    State(node): State<Arc<Node>>,
    Path(name): Path<String>,
    body: RequestBody,
) -> Result<StatusCode, ApiError> {
    let request: BackupFinish = json_body(body, r#"{"run": 4711, "stored": true}"#)?;
    let error = request
        .error
        .map(|text| text[..text.floor_char_boundary(ERROR_BYTES_MAX)].replace(char::is_control, " "));
    let report = match (request.run, error) {
        (Some(run), error) => JobChange::Finish {
            run,
            is_stored: request.stored,
            error,
        },
        (None, Some(error)) => JobChange::Fail(error),
        (None, None) => {
            return Err(ErrorCode::InvalidParameter.because("specify `run` or `error`"));
        }
    };
    record(&node, &name, report).await
}

/// Serves `RecordBackupVerification`.
async fn verified(State(node): State<Arc<Node>>, Path(name): Path<String>) -> Result<StatusCode, ApiError> {
    record(&node, &name, JobChange::Verified).await
}

async fn record(node: &Node, name: &str, report: JobChange) -> Result<StatusCode, ApiError> {
    let (id, _) = current_job(node, name).await?;
    match change(node, id, report).await? {
        Ok(()) => Ok(StatusCode::NO_CONTENT),
        Err(FsError::NotFound) => Err(no_job(name)),
        Err(FsError::Stale) => Err(ErrorCode::RunReplaced
            .because(format!("another run of the backup job '{name}' has begun"))
            .hint("give each backup machine its own job")),
        Err(other) => Err(other.into()),
    }
}

/// Serves `GetBackupAuthority`.
async fn authority(
    State(node): State<Arc<Node>>,
    Path((id, nonce)): Path<(String, String)>,
) -> Result<Json<BackupAuthority>, ApiError> {
    let context = &parts(&node)?.context;
    let view = context.view();
    // With a line break in the nonce, a caller could have its own certificate signed.
    let key = match parse_token_id(&id) {
        Some(id) if nonce.bytes().all(|byte| byte.is_ascii_alphanumeric()) => {
            view.contact_key(id).map_err(refusal)?
        }
        _ => None,
    };
    let (key, tls) = key
        .zip(context.transport.certificates())
        .ok_or_else(|| no_job(&id))?;
    let certificates = tls.authority_pem();
    let key = hmac::Key::new(hmac::HMAC_SHA256, &key.0);
    let mac = hex::encode(hmac::sign(&key, format!("{nonce}\n{certificates}").as_bytes()));
    Ok(Json(BackupAuthority { certificates, mac }))
}
