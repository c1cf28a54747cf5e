//! Facts about how a history was written, which its events do not preserve.

/// What a report needs to know about the notation of a history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct InputHints {
    /// Whether 1 was the only value of the `timeout` field, which was ignored as a setting.
    pub(crate) ambiguous_timeout: bool,
    /// Whether timestamps were fractions or dates, which the parser has converted from seconds.
    pub(crate) in_seconds: bool,
    /// Whether each operation was a single record, to which `--time-field` does not apply.
    pub(crate) has_records: bool,
    /// Whether no record names its client, so that the parser has made up the processes.
    pub(crate) is_anonymous: bool,
    /// The unit of the timestamps, if a field name such as `start_ms` states it.
    pub(crate) nanos_per_tick: Option<u64>,
}
