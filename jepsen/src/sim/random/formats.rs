//! Strings in the shapes that applications commonly validate.

type Strings = &'static [&'static str];

pub(super) struct Format {
    /// The words that suggest this format in a parameter's name.
    hints: Strings,
    pub(super) samples: Strings,
    /// The limits of the types that commonly parse this format.
    pub(super) extremes: Strings,
}

impl Format {
    const fn new(hints: Strings, samples: Strings) -> Self {
        Self { hints, samples, extremes: &[] }
    }

    const fn with_extremes(self, extremes: Strings) -> Self {
        Self { extremes, ..self }
    }

    /// Whether `text` was invented for another format.
    pub(super) fn is_foreign(&self, text: &str) -> bool {
        !self.contains(text) && FORMATS.iter().any(|format| format.contains(text))
    }

    fn contains(&self, text: &str) -> bool {
        self.samples.contains(&text) || self.extremes.contains(&text)
    }
}

/// The index of the format for decimal numbers.
pub(super) const DECIMAL: usize = 1;

/// The first is for plain strings, and the last for `bitflags`.
pub(super) static FORMATS: &[Format] = &[
    Format::new(&[], &["a", "b", "c"]),
    Format::new(&[], &["1", "2", "3", "0", "0.01", "19.99"]).with_extremes(&[
        "79228162514264337593543950335",
        "-79228162514264337593543950335",
        "0.0000000000000000000000000001",
        "-1",
    ]),
    Format::new(&["ip"], &["10.0.0.1", "10.0.0.2", "10.0.0.10", "192.0.2.1"]).with_extremes(&[
        "0.0.0.0",
        "255.255.255.255",
        "::1",
    ]),
    Format::new(&[], &["::1", "::2", "::10", "2001:db8::1"])
        .with_extremes(&["::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"]),
    Format::new(&["addr", "endpoint"], &["10.0.0.1:1", "10.0.0.2:1", "10.0.0.1:2", "10.0.0.10:1"])
        .with_extremes(&["0.0.0.0:0", "[::1]:65535"]),
    Format::new(
        &["uuid"],
        &[
            "00000000-0000-4000-8000-000000000001",
            "00000000-0000-4000-8000-000000000002",
            "00000000-0000-4000-8000-000000000003",
            "00000000-0000-4000-8000-000000000004",
            "00000000-0000-4000-8000-000000000005",
            "00000000-0000-4000-8000-000000000006",
        ],
    )
    .with_extremes(&[
        "00000000-0000-0000-0000-000000000000",
        "ffffffff-ffff-ffff-ffff-ffffffffffff",
    ]),
    Format::new(
        &["time", "timestamp"],
        &[
            "2000-01-01T00:00:00Z",
            "2028-02-29T23:59:59Z",
            "2030-01-01T00:00:00Z",
            "2030-01-01T00:00:00.250Z",
        ],
    )
    .with_extremes(&[
        "-262143-01-01T00:00:00Z",
        "1969-12-31T23:59:59Z",
        "9999-12-31T23:59:59Z",
        "+262142-12-31T23:59:59Z",
    ]),
    Format::new(&["date", "day"], &["2000-01-01", "2028-02-29", "2029-12-31", "2030-01-01"])
        .with_extremes(&["-262143-01-01", "9999-12-31", "+262142-12-31"]),
    Format::new(&["email", "mail"], &["a@a.example", "b@a.example", "A@a.example", "é@localhost"]),
    Format::new(
        &["url", "uri", "link"],
        &[
            "https://a.example/",
            "https://b.example/",
            "https://a.example/b?c",
            "http://c.example:81/",
        ],
    )
    .with_extremes(&["mailto:a@a.example", "https://[::1]/"]),
    Format::new(&["name", "user", "username"], &["alice", "carol", "Alice", "bob12"]),
    Format::new(&["currency"], &["USD", "EUR", "JPY", "GBP"]),
    Format::new(&["country"], &["US", "DE", "JP", "GB"]),
    Format::new(
        &["path", "dir", "file", "parent"],
        &["/a", "/a/b", "/b", "/a/b/c.txt", "/", "a/b"],
    ),
    Format::new(&["phone"], &["+12025550100", "+12025550101", "+12025550102", "+442079460000"]),
    Format::new(
        &["password", "secret"],
        &["Correct-horse-1", "Correct-horse-2", "Correct-horse-3", "Correct-horse-4"],
    ),
    Format::new(
        &["host", "hostname", "domain"],
        &["a.example", "b.a.example", "b.example", "c.example"],
    ),
    Format::new(&["version"], &["1.0.0", "1.2.3", "1.10.0", "1.0.0-rc.1"])
        .with_extremes(&["0.0.0", "18446744073709551615.0.0"]),
    Format::new(&["pin", "zip"], &["1234", "4321", "12345", "54321", "123456", "654321"]),
    Format::new(
        &["cidr", "network", "subnet"],
        &["10.0.0.0/8", "10.0.0.0/24", "10.0.0.2/31", "192.0.2.1/24"],
    )
    .with_extremes(&["0.0.0.0/0", "255.255.255.255/32", "::/0"]),
    Format::new(&[], &["2001:db8::/32", "2001:db8::/64", "::/64", "::2/127"])
        .with_extremes(&["::/0", "::1/128"]),
    Format::new(
        &[],
        &[
            "2000-01-01T00:00:00",
            "2028-02-29T23:59:59",
            "2030-01-01T00:00:00",
            "2030-01-01T00:00:00.250",
        ],
    )
    .with_extremes(&["-262143-01-01T00:00:00", "+262142-12-31T23:59:59"]),
    Format::new(&[], &["00:00:00", "00:00:00.250", "12:30:00", "23:59:59"]),
    Format::new(&[], &["0x1", "0x2", "0x3", "0x4", "0x0"]).with_extremes(&["0xff"]),
];

pub(super) fn suggested_by(parameter: &str) -> Option<&'static Format> {
    parameter
        .rsplit('_')
        .find_map(|word| FORMATS.iter().find(|format| format.hints.contains(&word)))
}
