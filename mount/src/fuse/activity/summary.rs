//! Condenses the work of one period into the busiest programs and paths.
//!
//! Processes are grouped by name and user, because a script or a build consists of many short ones.

use std::collections::HashMap;

use bytes::Bytes;
use fuser::INodeNo;
use quorumfs_proto::limits::XATTR_VALUE_BYTES_MAX;
use quorumfs_reports::load::{Activity, PathActivity, ProgramActivity, Work};

use super::names::Names;

const PROGRAMS_MAX: usize = 20;
/// Maximum number of paths per program.
const PATHS_MAX: usize = 3;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Program {
    pub name: String,
    pub uid: Option<u32>,
}

/// Where calls come from and go to, as far as that is known.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Source {
    pub program: Option<Program>,
    pub process: Option<u32>,
    pub directory: Option<INodeNo>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    pub work: Work,
    /// The inode that all calls concerned, if there is one.
    pub only: Option<INodeNo>,
}

#[derive(Default)]
struct Group {
    work: Work,
    processes: HashMap<u32, Work>,
    directories: HashMap<INodeNo, Usage>,
}

/// Returns the busiest programs, in order.
pub(super) fn programs(usages: Vec<(Source, Usage)>, names: &Names) -> Vec<ProgramActivity> {
    let mut groups = HashMap::<Option<Program>, Group>::new();
    for (source, usage) in usages {
        let group = groups.entry(source.program).or_default();
        group.work += usage.work;
        if let Some(process) = source.process {
            *group.processes.entry(process).or_default() += usage.work;
        }
        if let Some(directory) = source.directory {
            let add = |sum: &mut Usage| {
                sum.work += usage.work;
                sum.only.take_if(|only| Some(*only) != usage.only);
            };
            group
                .directories
                .entry(directory)
                .and_modify(add)
                .or_insert(usage);
        }
    }
    let describe = |(program, group): (Option<Program>, Group)| {
        let path = |(directory, usage): (&INodeNo, &Usage)| PathActivity {
            path: names.path(usage.only.unwrap_or(*directory)),
            work: usage.work,
        };
        ProgramActivity {
            uid: program.as_ref().and_then(|program| program.uid),
            name: program.map(|program| program.name),
            pid: busiest(&group.processes, 1, |(_, work)| **work)
                .map(|(pid, _)| *pid)
                .next(),
            processes: group.processes.len(),
            directory: main_directory(&group.directories, names).map(|directory| names.path(directory)),
            work: group.work,
            paths: busiest(&group.directories, PATHS_MAX, |(_, usage)| usage.work)
                .map(path)
                .collect(),
        }
    };
    busiest(groups, PROGRAMS_MAX, |(_, group)| group.work)
        .map(describe)
        .collect()
}

/// Returns the `count` busiest items, in order. Calls that only wait are ranked by their time.
fn busiest<Item>(
    all: impl IntoIterator<Item = Item>,
    count: usize,
    work: impl Fn(&Item) -> Work,
) -> impl Iterator<Item = Item> {
    let mut all = Vec::from_iter(all);
    all.sort_by(|one, other| {
        let one = work(one);
        let other = work(other);
        let by_weight = other.weight().total_cmp(&one.weight());
        by_weight.then(other.waiting_us.cmp(&one.waiting_us))
    });
    all.into_iter().take(count)
}

/// Returns the deepest directory whose tree contains two thirds of the calls. For a program that walks a
/// tree, that says more than its busiest directories do.
fn main_directory(directories: &HashMap<INodeNo, Usage>, names: &Names) -> Option<INodeNo> {
    // A call that began in an earlier period counts too.
    let calls = |usage: &Usage| usage.work.calls.max(1);
    let mut trees = HashMap::<INodeNo, u64>::new();
    for (directory, usage) in directories {
        for ancestor in names.lineage(*directory) {
            *trees.entry(ancestor).or_default() += calls(usage);
        }
    }
    let total: u64 = directories.values().map(calls).sum();
    trees.retain(|_, calls| 3 * *calls >= 2 * total);
    trees.into_keys().max_by_key(|tree| names.lineage(*tree).count())
}

/// Returns `activity` as JSON, with as many programs as fit in an attribute.
pub(super) fn encode(mut activity: Activity) -> Bytes {
    loop {
        // Cannot fail: there are no maps with keys other than strings.
        let value = serde_json::to_vec(&activity).unwrap_or_default();
        if value.len() <= XATTR_VALUE_BYTES_MAX || activity.programs.pop().is_none() {
            return value.into();
        }
    }
}
