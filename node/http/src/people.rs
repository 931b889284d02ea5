//! Describes the users and groups, for administrators and for backups.

use quorumfs_api::people::{GroupView, SavedPeople, SavedUser};
use quorumfs_metadata::people::{Group, People, User};
use quorumfs_node_gateway::files::path::{display, joined};

pub(crate) fn user_view(name: &str, user: &User) -> SavedUser {
    SavedUser {
        name: name.into(),
        uid: user.owner.uid,
        gid: user.owner.gid,
        groups: user.groups.clone(),
        home: display(&joined(&user.home)),
    }
}

pub(crate) fn group_view(people: &People, name: &str, group: &Group) -> GroupView {
    let members = people.users.iter().filter(|(_, user)| user.groups.contains(name));
    GroupView {
        name: name.into(),
        gid: group.gid,
        directory: group.directory.as_ref().map(|path| display(&joined(path))),
        members: members.map(|(name, _)| name.clone()).collect(),
    }
}

pub(crate) fn saved(people: &People) -> SavedPeople {
    let (users, groups) = (people.users.iter(), people.groups.iter());
    SavedPeople {
        users: users.map(|(name, user)| user_view(name, user)).collect(),
        groups: groups
            .map(|(name, group)| group_view(people, name, group))
            .collect(),
        former_users: people.former_users.clone(),
        former_groups: people.former_groups.clone(),
    }
}
