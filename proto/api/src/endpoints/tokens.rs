//! The endpoints of tokens, S3 keys and logins.

use super::declaration::endpoints;
use super::description::{NO_LEADER, NO_QUORUM, STARTING, STRINGS};
use crate::access::{LoginRequest, NewToken, Permitted, S3Credentials, TokenRequest, TokenView};
use crate::identities::ContactKeyRequest;

endpoints! {
    tag: "tokens";

    /// Forgets that a directory has had mount tokens.
    ///
    /// Renames and hard links may then cross its boundary, unless it has a quota. Later tokens do not see the
    /// existing snapshots.
    EndScope<'a> {
        route: Delete "/scopes/{*path}",
        empty_path: ["/"],
        requires: AllFiles(Admin),
        parameters: { path: &'a [u8] = "The path: percent-encoded names, separated by slashes" },
        statuses: [
            204 => "The directory is an ordinary one again",
            400 => "The path is invalid",
            404 => "The path does not exist, or there is nothing to forget",
            409 => "The directory still has mount tokens",
            NO_QUORUM,
        ],
    }

    /// Returns the directories whose mount tokens have all been revoked.
    ///
    /// They remain boundaries for renames and hard links, so that a new token sees their earlier snapshots.
    ListUnusedScopes {
        route: Get "/scopes",
        requires: AllFiles(Read),
        response: Vec<String> as [STRINGS],
        statuses: [200 => "The paths, sorted", NO_LEADER],
    }

    /// Returns all tokens, followed by the passwords, and the share links that have not expired.
    ///
    /// A user gets only that user's own.
    ListTokens {
        route: Get "/tokens",
        requires: Tokens,
        response: Vec<TokenView>,
        statuses: [200 => "The tokens, without their secrets", STARTING],
    }

    /// Creates a token.
    ///
    /// A user who has logged in with the password can create API tokens, whose names begin with the user's.
    CreateToken<'a> {
        route: Post "/tokens",
        requires: Tokens,
        body: &'a TokenRequest,
        response: NewToken,
        statuses: [
            201 => "The token was created for the whole cluster",
            404 => "The user, or the directory of a mount token, does not exist",
            409 => "There are too many tokens, the path is not a directory, the condition `hold` is not \
                met, or some nodes run an older release",
            NO_LEADER,
        ],
    }

    /// Revokes a token, a share link or a password.
    RevokeToken<'a> {
        route: Delete "/tokens/{id}",
        requires: Tokens,
        parameters: { id: &'a str = "The token ID, in hexadecimal" },
        statuses: [
            204 => "The token was revoked",
            404 => "There is no such token",
            409 => "The token belongs to a backup job",
            NO_LEADER,
        ],
    }

    /// Adds a top-level directory to those of a token that reaches only its own.
    ///
    /// A missing directory is created, and closed to other users.
    GrantDirectory<'a> {
        route: Put "/tokens/{id}/directories/{name}",
        requires: Cluster(Admin),
        parameters: {
            id: &'a str = "The token ID, in hexadecimal",
            name: &'a str = "The name of the directory",
        },
        statuses: [
            204 => "The token reaches the directory",
            400 => "The name is invalid",
            404 => "There is no such token, or it has a directory, an owner or the scope admin",
            409 => "Something else than a directory has that name",
            NO_LEADER,
        ],
    }

    /// Returns the S3 keys of any API token.
    GetS3Credentials<'a> {
        route: Get "/tokens/{id}/s3-credentials",
        requires: Cluster(Admin),
        parameters: { id: &'a str = "The token ID, in hexadecimal" },
        response: S3Credentials,
        statuses: [200 => "The keys", 404 => "There is no such token, or it is a mount token", NO_LEADER],
    }

    /// Replaces the contact key of the token in the `Authorization` header.
    ///
    /// With that key, a worker that has missed a rotation verifies the response of `/backup-authority`.
    SetContactKey<'a> {
        route: Put "/contact-key",
        requires: Cluster(Admin),
        recorded: Never,
        body: &'a ContactKeyRequest,
        statuses: [
            204 => "The key was replaced",
            404 => "The request was not permitted by a token that all nodes know",
            NO_LEADER,
        ],
    }

    /// Returns the S3 keys of the token in the `Authorization` header.
    GetOwnS3Credentials {
        route: Get "/s3-credentials",
        requires: Public,
        response: S3Credentials,
        statuses: [
            200 => "The keys",
            401 => "The token is missing or invalid",
            404 => "The token has just been revoked",
            409 => "A node's own admin token has no keys",
            NO_LEADER,
        ],
    }

    /// Logs a browser in, with a token or with the name and the password of a user.
    LogIn<'a> {
        route: Post "/login",
        requires: Public,
        body: &'a LoginRequest,
        statuses: [
            204 => "The cookie is set",
            401 => "The token is unknown, or the password is wrong",
            429 => "Too many wrong passwords have come from this address",
            503 => "The node is still starting, or needs a majority to check the token",
        ],
    }

    /// Returns the permissions of the request's token.
    GetLogin {
        route: Get "/login",
        requires: Public,
        response: Permitted,
        statuses: [
            200 => "The token's scope and directory",
            401 => "The token is missing or invalid",
            404 => "Authentication is disabled on this node",
            503 => "The node is still starting, or needs a majority to check the token",
        ],
    }

    /// Logs a browser out by clearing its cookie. A user's login also ends on all nodes.
    LogOut {
        route: Delete "/login",
        requires: Public,
        statuses: [
            204 => "The cookie is removed",
            503 => "The cookie is removed, but a copy of it stays valid",
        ],
    }
}
