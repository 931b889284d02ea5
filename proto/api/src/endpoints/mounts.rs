//! The endpoints of mounts and their machines.

use super::declaration::endpoints;
use super::description::NO_LEADER;
use crate::access::MountView;
use crate::machines::{FenceReport, MachineView};

endpoints! {
    tag: "mounts";

    /// Returns the machines, each with its names, roles and credentials.
    ListMachines {
        route: Get "/machines",
        requires: Cluster(Admin),
        response: Vec<MachineView>,
        statuses: [200 => "The machines, ordered by name", NO_LEADER],
    }

    /// Fences all mounts and volumes of a machine, and lets it start no others until the fence is ended.
    ///
    /// The machine need not be running. Changes that its mounts do not commit within four seconds are lost.
    FenceMachine<'a> {
        route: Post "/machines/{name}/fence",
        requires: Cluster(Admin),
        parameters: { name: &'a str = "An ID, or a name, which selects every machine that has it" },
        response: FenceReport,
        statuses: [
            200 => "The fence holds, apart from the listed gaps",
            404 => "No machine has this name",
            409 => "Too many machines are fenced",
            NO_LEADER,
        ],
    }

    /// Ends the fence of a machine. The mounts that were fenced with it stay so, and must be mounted again.
    UnfenceMachine<'a> {
        route: Delete "/machines/{name}/fence",
        requires: Cluster(Admin),
        parameters: { name: &'a str = "An ID, or a name, which selects every machine that has it" },
        response: FenceReport,
        statuses: [200 => "The machines can mount again", 404 => "No machine has this name", NO_LEADER],
    }

    /// Returns the mounts that have a session.
    ListMounts {
        route: Get "/mounts",
        requires: Cluster(Read),
        parameters: {
            all: Option<bool> = "Also list the absent mounts, and those that were fenced within the last day.",
        },
        response: Vec<MountView>,
        statuses: [200 => "The mounts, ordered by location", 400 => "A parameter is invalid", NO_LEADER],
    }

    /// Evicts a mount: ends its session, and so releases its locks and write leases.
    ///
    /// A mount that is still running opens a new session. To keep it out, fence it.
    EvictMount<'a> {
        route: Delete "/mounts/{session}",
        requires: Cluster(Admin),
        parameters: { session: &'a str = "The mount's session, in hexadecimal" },
        statuses: [204 => "The session has ended", 404 => "No mount has this session", NO_LEADER],
    }

    /// Fences a mount: it changes nothing more, and holds no locks or leases, until somebody mounts it again.
    ///
    /// This also works on an absent mount, and may be repeated. Changes that the mount does not commit within
    /// four seconds are lost.
    FenceMount<'a> {
        route: Post "/mounts/{session}/fence",
        requires: Cluster(Admin),
        parameters: { session: &'a str = "A present or recent session of the mount, in hexadecimal" },
        statuses: [
            204 => "The mount is fenced",
            404 => "No mount has had this session",
            409 => "The mount's version cannot be fenced",
            NO_LEADER,
        ],
    }
}
