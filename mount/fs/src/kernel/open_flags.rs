//! The flags with which an application opens a file.

/// The flags of an open. O_TRUNC is not among them: the kernel changes the size after the open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenFlags {
    /// Open for reading.
    pub read: bool,
    /// Open for writing.
    pub write: bool,
    /// O_APPEND: each write goes to the end of the file.
    pub append: bool,
    /// O_EXCL of a create.
    pub exclusive: bool,
    /// O_DIRECT: reads see the latest data, and writes are committed before they return.
    pub direct: bool,
    /// O_SYNC or O_DSYNC: each write is durable when it returns.
    pub sync: bool,
    /// The reads that update atime.
    pub access_time: AccessTime,
    /// The process that opens the file for writing or with O_DIRECT; its asynchronous requests may outlive
    /// their threads. All other and unknown processes have the number 0, and count as one.
    pub process: u32,
}

/// The reads that update atime; see mount(8).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AccessTime {
    /// None: `noatime` or O_NOATIME.
    Never,
    /// The first after a change or after a day: `relatime`.
    #[default]
    Relative,
    /// All: `strictatime`.
    Strict,
}

impl OpenFlags {
    /// Whether applications can modify the kernel's pages through the handle. O_APPEND writes bypass the
    /// pages, but a handle that is also readable can be mapped.
    pub fn writes_pages(self) -> bool {
        self.write && (self.read || !self.append)
    }
}

impl From<i32> for OpenFlags {
    /// Converts the flags of open(2).
    fn from(flags: i32) -> OpenFlags {
        let access = flags & libc::O_ACCMODE;
        OpenFlags {
            read: access != libc::O_WRONLY,
            write: access != libc::O_RDONLY,
            append: flags & libc::O_APPEND != 0,
            exclusive: flags & libc::O_EXCL != 0,
            direct: flags & libc::O_DIRECT != 0,
            sync: flags & libc::O_DSYNC != 0,
            access_time: match flags & libc::O_NOATIME {
                0 => AccessTime::Relative,
                _ => AccessTime::Never,
            },
            process: 0,
        }
    }
}
