//! Tests how nodes run the application's state machine, and how they catch its mistakes.

mod catch_panics;
mod divergence;
mod encodings;
mod json_null;
mod skip;
mod state_types;
mod table_file;
mod table_keys;
mod table_rows;
mod tables;
mod timers;
