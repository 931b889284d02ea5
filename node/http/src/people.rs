//! Describes the users and groups, for administrators and for backups.

use quorumfs_api::people::{GroupView, SavedPeople, SavedUser, TeamMembershipView};
use quorumfs_metadata::people::{FolderRecord, Group, Membership, User};
use quorumfs_metadata::{StorageFault, View};
use quorumfs_node_gateway::files::path::{display, joined};

/// Where a folder is, or where it was recorded if it is gone.
struct Whereabouts {
    path: String,
    is_missing: bool,
}

fn whereabouts(view: &View, folder: &FolderRecord) -> Result<Whereabouts, StorageFault> {
    let found = view.locate_folder(folder)?;
    Ok(Whereabouts {
        path: display(&joined(found.as_ref().map_or(&folder.path, |found| &found.path))),
        is_missing: found.is_none(),
    })
}

fn membership_view(
    view: &View,
    user: &str,
    group: &str,
    membership: &Membership,
) -> Result<TeamMembershipView, StorageFault> {
    let mut described = TeamMembershipView {
        user: user.into(),
        group: group.into(),
        read_only: membership.is_read_only,
        only: None,
        missing: false,
        folder_name: membership.name.as_ref().map(|name| display(name.as_bytes())),
    };
    if let Some(part) = &membership.part
        && let Some(group) = view.people().groups.get(group)
    {
        described.only = Some(whereabouts(view, part)?.path);
        described.missing = view.locate_membership(group, membership)?.is_none();
    }
    Ok(described)
}

pub(crate) fn user_view(view: &View, name: &str, user: &User) -> Result<SavedUser, StorageFault> {
    let home = whereabouts(view, &user.home.directory)?;
    let full = user
        .groups
        .iter()
        .filter(|(_, membership)| !membership.is_limited());
    let memberships =
        (user.groups.iter()).map(|(group, membership)| membership_view(view, name, group, membership));
    Ok(SavedUser {
        name: name.into(),
        uid: user.owner.uid,
        gid: user.owner.gid,
        groups: full.map(|(group, _)| group.clone()).collect(),
        memberships: memberships.collect::<Result<_, _>>()?,
        home: home.path,
        home_name: Some(display(user.home.name.as_bytes())),
        home_missing: home.is_missing,
    })
}

pub(crate) fn group_view(view: &View, name: &str, group: &Group) -> Result<GroupView, StorageFault> {
    let folder = group
        .directory
        .as_ref()
        .map(|folder| whereabouts(view, folder))
        .transpose()?;
    let mut described = GroupView {
        name: name.into(),
        gid: group.gid,
        missing: folder.as_ref().is_some_and(|folder| folder.is_missing),
        directory: folder.map(|folder| folder.path),
        members: Vec::new(),
        limited_members: Vec::new(),
    };
    let people = view.people();
    for member in people.members(name) {
        match people.users.get(&member).and_then(|user| user.groups.get(name)) {
            Some(membership) if membership.is_limited() => {
                described
                    .limited_members
                    .push(membership_view(view, &member, name, membership)?);
            }
            _ => described.members.push(member),
        }
    }
    Ok(described)
}

pub(crate) fn group_views(view: &View) -> Result<Vec<GroupView>, StorageFault> {
    let people = view.people();
    people
        .groups
        .iter()
        .map(|(name, group)| group_view(view, name, group))
        .collect()
}

pub(crate) fn saved(view: &View) -> Result<SavedPeople, StorageFault> {
    let people = view.people();
    let users = people
        .users
        .iter()
        .map(|(name, user)| user_view(view, name, user));
    Ok(SavedPeople {
        users: users.collect::<Result<_, _>>()?,
        groups: group_views(view)?,
        former_users: people.former_users.clone().into_iter().collect(),
        former_groups: people.former_groups.clone().into_iter().collect(),
    })
}
