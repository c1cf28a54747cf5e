//! End-to-end tests of the `sixbells-checker` binary.
//!
//! - `check_options`: the options and output of `check`.
//! - `custom_model`: models that another program implements.
//! - `findings`: anomalies, hints, weak evidence and the files that CI reads.
//! - `generate`: synthetic histories in every format.
//! - `histories`: verdicts and exit codes for recorded histories.
//! - `inputs`: histories as other tools export them.
//! - `key_value`: deletes, refusals and versions.
//! - `values`: numbers and text reach the models unchanged.
//! - `verdicts`: small histories that defeat a careless shortcut.

#[cfg(test)]
mod check_options;
#[cfg(test)]
#[cfg(unix)]
mod custom_model;
#[cfg(test)]
mod findings;
#[cfg(test)]
mod generate;
#[cfg(test)]
mod histories;
#[cfg(test)]
mod inputs;
#[cfg(test)]
mod key_value;
#[cfg(test)]
#[cfg(unix)]
mod values;
#[cfg(test)]
mod verdicts;
