//! Scenes: tests of whole clusters with a fixed course, on simulated machines. They look at what a storm does not judge: what nodes say,
//! count and log. They use the harness of the tests with real processes, but their waits take no time and nothing depends on the machine.

mod audit;
mod chains;
mod damage;
mod failover;
mod health;
mod incarnations;
mod lan;
mod leadership;
mod links;
mod logs;
mod membership;
mod metrics;
mod mount;
mod once;
mod placement;
mod recovery;
mod repair;
mod rest;
mod sessions;
mod stage;
mod sweep;
mod webdav;
