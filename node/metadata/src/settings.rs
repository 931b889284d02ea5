//! Stores the settings of the cluster ([`quorumfs_proto::settings`]).
//!
//! Invariant: a row exists only for a setting that was set, so nodes that know different numbers of settings
//! have the same rows. The four settings that predate [`level::SETTINGS`] keep their own rows and operations.

use quorumfs_proto::Durability;
use quorumfs_proto::durability::WriteBackSettings;
use quorumfs_proto::settings::{ClusterSettings, Setting};

use crate::apply::writer::RowWriter;
use crate::fault::{Failure, StorageFault};
use crate::limits::level;
use crate::tables::rows_of_meta;
use crate::view::View;

rows_of_meta! {
    /// The default durability of mounts. If absent, the cluster predates this setting and uses `close`.
    DefaultDurability(b"durability", (), Durability),
    /// The settings for deferred changes. If absent, they are [`WriteBackSettings::UPGRADED`].
    WriteBack(b"write_back", (), WriteBackSettings),
    /// Whether mounts may defer rewrites. If absent, they may not.
    DefersRewrites(b"defers_rewrites", (), bool),
    /// The value of each later setting, by its position.
    SettingValues(b"setting", u64, u32),
    /// The URL to which the nodes send their alerts, from level 35 on.
    Webhook(b"webhook", (), String),
}

impl View {
    /// Returns the settings of the cluster.
    pub fn settings(&self) -> Result<ClusterSettings, StorageFault> {
        let mut settings =
            ClusterSettings::from_older(self.durability()?, self.write_back()?, self.defers_rewrites()?);
        for &setting in Setting::ALL {
            if setting.definition().level >= level::SETTINGS
                && let Some(value) = self.get::<SettingValues>(&(setting as u64))?
            {
                settings = settings.with(setting, value);
            }
        }
        Ok(settings)
    }

    /// Returns the URL to which the nodes send their alerts. Only administrators may see it.
    pub fn webhook(&self) -> Result<Option<String>, StorageFault> {
        self.get::<Webhook>(&())
    }

    /// Returns the durability of mounts that do not choose one.
    pub(crate) fn durability(&self) -> Result<Durability, StorageFault> {
        let unset = match self.feature_level() {
            // This is a new cluster, which is about to raise its level and store this default.
            level::FIRST => Durability::Fsync,
            _ => Durability::Close,
        };
        Ok(self.get::<DefaultDurability>(&())?.unwrap_or(unset))
    }

    /// Returns the settings for deferred changes.
    pub fn write_back(&self) -> Result<WriteBackSettings, StorageFault> {
        Ok(self.get::<WriteBack>(&())?.unwrap_or(WriteBackSettings::UPGRADED))
    }

    /// Whether mounts may defer the truncation of a file that is being rewritten.
    pub(crate) fn defers_rewrites(&self) -> Result<bool, StorageFault> {
        Ok(self.get::<DefersRewrites>(&())?.unwrap_or(false))
    }
}

impl RowWriter {
    /// Stores the settings in which a cluster that starts at `level` differs from an upgraded one.
    pub(crate) fn initialize_settings(&mut self, level: u32) {
        if level >= level::DURABILITY {
            self.set_durability(Durability::Fsync);
        }
        if level >= level::WRITE_LEASES {
            self.put::<WriteBack>(&(), &WriteBackSettings::NEW);
        }
        if level >= level::REWRITES {
            self.set_defers_rewrites(true);
        }
    }

    /// Applies [`quorumfs_proto::Operation::ChangeSetting`].
    pub(crate) fn change_setting(&mut self, setting: Setting, value: u32) {
        self.put::<SettingValues>(&(setting as u64), &value);
    }

    /// Applies [`crate::LogBody::SetWebhook`].
    pub(crate) fn set_webhook(&mut self, url: Option<&String>) -> Result<(), Failure> {
        self.require_level(level::SHARES)?;
        match url {
            Some(url) => self.put::<Webhook>(&(), url),
            None => self.remove_existing::<Webhook>(&()).map(drop)?,
        }
        Ok(())
    }

    /// Applies [`quorumfs_proto::Operation::SetDurability`].
    pub(crate) fn set_durability(&mut self, durability: Durability) {
        self.put::<DefaultDurability>(&(), &durability);
    }

    /// Applies [`quorumfs_proto::Operation::SetWriteBack`].
    pub(crate) fn set_write_back(
        &mut self,
        eviction_s: Option<u32>,
        defers_appends: Option<bool>,
    ) -> Result<(), StorageFault> {
        let mut settings = self.write_back()?;
        settings.eviction_s = eviction_s.unwrap_or(settings.eviction_s);
        settings.defers_appends = defers_appends.unwrap_or(settings.defers_appends);
        self.put::<WriteBack>(&(), &settings);
        Ok(())
    }

    /// Applies [`quorumfs_proto::Operation::SetDefersRewrites`].
    pub(crate) fn set_defers_rewrites(&mut self, defers: bool) {
        self.put::<DefersRewrites>(&(), &defers);
    }
}
