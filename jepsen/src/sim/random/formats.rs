//! Strings in the shapes that applications commonly validate.

pub(super) struct Format {
    /// The words that suggest this format in a parameter's name.
    hints: &'static [&'static str],
    pub(super) samples: &'static [&'static str],
}

/// The first is for plain strings.
pub(super) static FORMATS: [Format; 19] = [
    Format { hints: &[], samples: &["a", "b", "c"] },
    Format { hints: &[], samples: &["1", "2", "3"] },
    Format { hints: &["ip"], samples: &["10.0.0.1", "10.0.0.2", "10.0.0.3"] },
    Format { hints: &[], samples: &["::1", "::2"] },
    Format { hints: &["addr", "endpoint"], samples: &["10.0.0.1:1", "10.0.0.2:1"] },
    Format {
        hints: &["uuid"],
        samples: &["00000000-0000-4000-8000-000000000001", "00000000-0000-4000-8000-000000000002"],
    },
    Format {
        hints: &["time", "timestamp"],
        samples: &["2000-01-01T00:00:00Z", "2030-01-01T00:00:00Z"],
    },
    Format { hints: &["date", "day"], samples: &["2000-01-01", "2030-01-01"] },
    Format {
        hints: &["email", "mail"],
        samples: &["a@a.example", "b@a.example", "A@a.example", "é@localhost"],
    },
    Format {
        hints: &["url", "uri", "link"],
        samples: &["https://a.example/", "https://b.example/"],
    },
    Format { hints: &["name", "user", "username"], samples: &["alice", "carol", "Alice", "bob12"] },
    Format { hints: &["currency"], samples: &["USD", "EUR"] },
    Format { hints: &["country"], samples: &["US", "DE"] },
    Format {
        hints: &["path", "dir", "file", "parent"],
        samples: &["/a", "/a/b", "/b", "/a/b/c.txt", "/", "a/b"],
    },
    Format { hints: &["phone"], samples: &["+12025550100", "+12025550101"] },
    Format { hints: &["password", "secret"], samples: &["Correct-horse-1", "Correct-horse-2"] },
    Format { hints: &["host", "hostname", "domain"], samples: &["a.example", "b.a.example"] },
    Format { hints: &["version"], samples: &["1.0.0", "1.2.3"] },
    Format { hints: &["pin", "zip"], samples: &["1234", "12345", "123456"] },
];

pub(super) fn suggested_by(parameter: &str) -> Option<&'static Format> {
    parameter
        .rsplit('_')
        .find_map(|word| FORMATS.iter().find(|format| format.hints.contains(&word)))
}
