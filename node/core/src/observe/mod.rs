//! Observation: metrics, health, clocks, and their history.

pub mod clock;
pub mod health;
pub mod history;
pub mod judgement;
pub mod metrics;
pub mod survey;
