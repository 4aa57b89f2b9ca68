//! The settings of one server of the services: flags of `kvserver run` and `mqgate`, and the table
//! `[mq]` of their files.

use clap::Args;
use flotilla_client::Address;
use flotilla_client::mq::key_file;
use flotilla_client::mq::rooms::check_room;
use flotilla_client::settings::unless_empty;
use serde::Deserialize;
use std::path::PathBuf;

/// What differs from server to server. What holds for all of them is stored in the cluster.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Settings {
    /// Address on which it is RocketMQ's name server and controller
    #[arg(long, env = "FLOTILLA_ROCKETMQ_ADDR", value_name = "HOST:PORT")]
    #[serde(deserialize_with = "unless_empty")]
    pub rocketmq_addr: Option<Address>,
    /// Address that brokers use, where it is not --rocketmq-addr
    #[arg(long, env = "FLOTILLA_ROCKETMQ_ADVERTISE_ADDR", value_name = "HOST:PORT")]
    #[serde(deserialize_with = "unless_empty")]
    pub rocketmq_advertise_addr: Option<Address>,
    /// The room of a data centre in which this process stands
    #[arg(long, env = "FLOTILLA_ROOM", value_name = "NAME")]
    #[serde(deserialize_with = "unless_empty")]
    pub room: Option<String>,
    /// File with the keys under which the secrets of a queue's users are stored; the same on all servers
    #[arg(long, env = "FLOTILLA_SECRETS_KEY_FILE", value_name = "FILE")]
    #[serde(deserialize_with = "unless_empty")]
    pub secrets_key_file: Option<PathBuf>,
    /// Folder into which the closed windows of API metering are written
    #[arg(long, env = "FLOTILLA_METERING_DIR", value_name = "DIR")]
    #[serde(deserialize_with = "unless_empty")]
    pub metering_dir: Option<PathBuf>,
}

impl Settings {
    /// These settings, and those of `file` where they have none.
    #[must_use]
    pub fn or(self, file: Settings) -> Settings {
        Settings {
            rocketmq_addr: self.rocketmq_addr.or(file.rocketmq_addr),
            rocketmq_advertise_addr: self.rocketmq_advertise_addr.or(file.rocketmq_advertise_addr),
            room: self.room.or(file.room),
            secrets_key_file: self.secrets_key_file.or(file.secrets_key_file),
            metering_dir: self.metering_dir.or(file.metering_dir),
        }
    }

    /// Where brokers reach this server.
    pub fn rocketmq_advertised(&self) -> Option<&Address> {
        self.rocketmq_advertise_addr.as_ref().or(self.rocketmq_addr.as_ref())
    }

    /// The error names the field, its value and what is allowed.
    pub fn validate(&self) -> Result<(), String> {
        if let Some(address) = self.rocketmq_advertised().filter(|a| !a.reaches_one_host()) {
            return Err(format!(
                "rocketmq_addr = {address}: brokers cannot reach a controller there; \
                 give --rocketmq-advertise-addr HOST:PORT as well"
            ));
        }
        if let Some(room) = &self.room {
            check_room(room).map_err(|error| error.message)?;
        }
        if let Some(path) = &self.secrets_key_file {
            key_file::read(path).map_err(|why| format!("secrets_key_file = {why}"))?;
        }
        Ok(())
    }
}
