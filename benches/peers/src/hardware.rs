//! Describes the machine, so that published results can name it.

use std::{fs::read_to_string, process::Command, thread::available_parallelism};

/// Returns the CPU model, core count, memory, and the file system of the data directories.
pub(crate) fn describe() -> anyhow::Result<String> {
    let cpus = read_to_string("/proc/cpuinfo")?;
    let model = cpu_model(&cpus);
    let memory = memory_gib(&read_to_string("/proc/meminfo")?).unwrap_or(f64::NAN);
    let file_system = file_system().unwrap_or_else(|| "an unknown file system".into());
    let cores = available_parallelism()?;
    Ok(format!("{model}, {cores} cores, {memory:.1} GiB of memory, {file_system}"))
}

/// A hypervisor may hide all but the brand, so this adds the numbers that identify the generation.
fn cpu_model(cpuinfo: &str) -> String {
    let name = field(cpuinfo, "model name").unwrap_or("an unknown CPU");
    let mhz = field(cpuinfo, "cpu MHz").and_then(|mhz| mhz.parse::<f64>().ok());
    match (field(cpuinfo, "cpu family"), field(cpuinfo, "model"), mhz) {
        (Some(family), Some(model), Some(mhz)) => {
            format!("{name} (family {family}, model {model}, {:.1} GHz)", mhz / 1e3)
        }
        _ => name.to_owned(),
    }
}

/// Returns the value of the first line of the form `name: value`.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut fields = text.lines().filter_map(|line| line.split_once(':'));
    fields.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim())
}

fn memory_gib(meminfo: &str) -> Option<f64> {
    let kib: f64 = field(meminfo, "MemTotal")?.strip_suffix(" kB")?.parse().ok()?;
    Some(kib / f64::from(1 << 20))
}

/// The data directories are next to the executable.
fn file_system() -> Option<String> {
    let program = std::env::current_exe().ok()?;
    let output = Command::new("df").arg("--output=fstype").arg(program).output().ok()?;
    Some(String::from_utf8(output.stdout).ok()?.lines().nth(1)?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed() {
        assert_eq!(field("model\t: 85\nmodel name\t: Xeon\n", "model name"), Some("Xeon"));
        let cpuinfo = "cpu family: 6\nmodel: 85\nmodel name: Xeon\ncpu MHz: 2000.1\n";
        assert_eq!(cpu_model(cpuinfo), "Xeon (family 6, model 85, 2.0 GHz)");
        assert_eq!(cpu_model(""), "an unknown CPU");
        assert_eq!(memory_gib("MemTotal:    8388608 kB\nMemFree: 1 kB\n"), Some(8.0));
    }
}
