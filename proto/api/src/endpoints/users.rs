//! The endpoints of users and groups.

use super::declaration::endpoints;
use super::description::NO_LEADER;
use crate::files::OpenedEntries;
use crate::people::{
    GroupChange, GroupRequest, GroupView, MembershipLimits, NewGroup, PasswordLink, PasswordRequest,
    RemovedUser, SavedUser, UserChange, UserRequest, UserView,
};

endpoints! {
    tag: "users";

    /// Returns the groups.
    ListGroups {
        route: Get "/groups",
        requires: Cluster(Admin),
        response: Vec<GroupView>,
        statuses: [200 => "The groups, by name", NO_LEADER],
    }

    /// Adds a group, with a team folder that is closed to others. If the group exists, it gets that folder.
    AddGroup<'a> {
        route: Post "/groups",
        requires: Cluster(Admin),
        body: &'a GroupRequest,
        response: NewGroup,
        statuses: [
            201 => "The group",
            409 => "The name, the ID or the directory belongs to somebody else",
            NO_LEADER,
        ],
    }

    /// Renames a group, or gives it another folder. That ends the mounts of the old folder, and the members'
    /// links into it.
    ChangeGroup<'a> {
        route: Put "/groups/{name}",
        requires: Cluster(Admin),
        parameters: { name: &'a str = "The group" },
        body: &'a GroupChange,
        response: NewGroup,
        statuses: [
            200 => "The group",
            404 => "There is no such group",
            409 => "The name belongs to somebody else, or some node is not upgraded yet",
            NO_LEADER,
        ],
    }

    /// Removes a group. Its members lose the team folder, whose files stay.
    RemoveGroup<'a> {
        route: Delete "/groups/{name}",
        requires: Cluster(Admin),
        parameters: { name: &'a str = "The group" },
        statuses: [204 => "The group was removed", 404 => "There is no such group", NO_LEADER],
    }

    /// Makes a user a member of a group, without limits.
    JoinGroup<'a> {
        route: Put "/groups/{name}/members/{user}",
        requires: Cluster(Admin),
        parameters: {
            name: &'a str = "The group",
            user: &'a str = "The user",
        },
        statuses: [204 => "The user is a member", 404 => "The group or the user does not exist", NO_LEADER],
    }

    /// Makes a user a member of a group with these limits, which replace any earlier ones. If the user loses
    /// access, so do the mounts and links.
    JoinGroupWithLimits<'a> {
        route: Put "/groups/{name}/members/{user}/limits",
        requires: Cluster(Admin),
        parameters: {
            name: &'a str = "The group",
            user: &'a str = "The user",
        },
        body: &'a MembershipLimits,
        statuses: [
            204 => "The user is a member with these limits",
            404 => "The group, the user or the directory does not exist",
            409 => "Some node is not upgraded yet",
            NO_LEADER,
        ],
    }

    /// Takes a user out of a group. That ends the user's access to the team folder, also through mounts and
    /// links.
    LeaveGroup<'a> {
        route: Delete "/groups/{name}/members/{user}",
        requires: Cluster(Admin),
        parameters: {
            name: &'a str = "The group",
            user: &'a str = "The user",
        },
        statuses: [
            204 => "The user is not a member",
            404 => "The group or the user does not exist",
            NO_LEADER,
        ],
    }

    /// Opens the entries in a team's folder to that team, which gets the permissions of their owners.
    OpenTeamFolder<'a> {
        route: Post "/groups/{name}/open",
        requires: Cluster(Admin),
        parameters: {
            name: &'a str = "The group",
            private: Option<bool> = "Also open what neither its group nor other users can read",
        },
        response: OpenedEntries,
        statuses: [
            200 => "The folder is open",
            400 => "A parameter is invalid",
            404 => "The group or its folder does not exist",
            NO_LEADER,
        ],
    }

    /// Returns the users.
    ListUsers {
        route: Get "/users",
        requires: Cluster(Admin),
        response: Vec<UserView>,
        statuses: [200 => "The users, by name", NO_LEADER],
    }

    /// Adds a user, with a home that is closed to others.
    AddUser<'a> {
        route: Post "/users",
        requires: Cluster(Admin),
        body: &'a UserRequest,
        response: PasswordLink,
        statuses: [
            201 => "The link with which the user chooses a password",
            404 => "A group does not exist",
            409 => "The name, the ID or the home belongs to somebody else",
            NO_LEADER,
        ],
    }

    /// Renames a user, or gives the user another home. That ends the mounts of the old home, and the links
    /// into it.
    ChangeUser<'a> {
        route: Put "/users/{name}",
        requires: Cluster(Admin),
        parameters: { name: &'a str = "The user" },
        body: &'a UserChange,
        response: SavedUser,
        statuses: [
            200 => "The user",
            404 => "There is no such user",
            409 => "The name or the home belongs to somebody else, or some node is not upgraded yet",
            NO_LEADER,
        ],
    }

    /// Ends a user's password and logins, and returns the link for choosing another.
    ResetPassword<'a> {
        route: Post "/users/{name}/password",
        requires: Cluster(Admin),
        parameters: { name: &'a str = "The user" },
        response: PasswordLink,
        statuses: [200 => "The link", 404 => "There is no such user", NO_LEADER],
    }

    /// Removes a user, whose password, tokens, S3 keys, links and mounts end, and so do the tokens whose
    /// owner is that user ID. The files stay.
    RemoveUser<'a> {
        route: Delete "/users/{name}",
        requires: Cluster(Admin),
        parameters: {
            name: &'a str = "The user",
            links_to: Option<&'a str> = "The user who takes over the share links to the folders that both reach.",
            files_to: Option<&'a str> = "The user into whose home the home moves, and who then owns its files.",
        },
        response: RemovedUser,
        statuses: [
            200 => "What has ended",
            400 => "A parameter is invalid",
            404 => "One of the users does not exist",
            NO_LEADER,
        ],
    }

    /// Sets a user's password, and logs the browser in. The user's other logins end.
    ChoosePassword<'a> {
        route: Post "/login/password",
        requires: Public,
        body: &'a PasswordRequest,
        statuses: [
            204 => "The password and the cookie are set",
            401 => "The link has ended, or the old password is wrong",
            429 => "Too many wrong passwords have come from this address",
            503 => "The node is still starting, or has no majority",
        ],
    }
}
