//! The command keeps secrets private, also one that was given in place of a file name.

use std::process::Command;

#[test]
fn a_secret_in_the_environment_is_not_printed() {
    let secret = sixbells::Secret::generate();
    for (args, expected) in
        [(&["--help"][..], "SIXBELLS_SECRET"), (&["secret", "read"], "expected a file name")]
    {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells"));
        let output = command.args(args).env("SIXBELLS_SECRET", secret.to_text()).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(text.contains(expected) && !text.contains(secret.to_text()), "{text}");
    }
}

#[test]
fn argument_errors_do_not_repeat_key_material() {
    let secret = sixbells::Secret::generate();
    let hex = secret.to_text();
    let body = "MC4CAQAwBQYDK2VwBCIEIThisIsNotARealKey+ThisIsNotARealKey/0123456";
    let pem = format!("-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----");
    for (value, hidden) in [(hex, hex), (body, body), (&pem, body)] {
        for args in [
            &["status", "--tls", "/dev/null", value, "ca.crt"][..],
            &["secret", "write", value],
            &["secret", value],
            &["secret", "read", "--secret", value],
            &["members", "remove", value],
            &[value],
        ] {
            let output = Command::new(env!("CARGO_BIN_EXE_sixbells")).args(args).output().unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert_eq!(output.status.code(), Some(2), "{text}");
            assert!(text.contains("file name") && !text.contains(&hidden[24..40]), "{text}");
        }
    }
}

#[test]
fn a_conflict_with_tls_names_the_environment_variable() {
    for args in [["status", "--tls", "a", "b", "c"], ["--tls", "a", "b", "c", "status"]] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells"));
        let output = command.args(args).env("SIXBELLS_SECRET", "cluster.secret").output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{text}");
        assert!(text.contains("SIXBELLS_SECRET"), "{text}");
    }
}

#[cfg(unix)]
#[test]
fn redirected_secret_and_credential_get_mode_600() {
    use std::{fs, os::unix::fs::PermissionsExt};

    let dir = tempfile::TempDir::new().unwrap();
    for (name, args) in
        [("secret", &["secret"][..]), ("reader", &["secret", "read", "--secret", "secret"])]
    {
        let path = dir.path().join(name);
        let file = fs::File::create(&path).unwrap();
        file.set_permissions(fs::Permissions::from_mode(0o644)).unwrap();

        let mut command = Command::new(env!("CARGO_BIN_EXE_sixbells"));
        assert!(command.args(args).current_dir(&dir).stdout(file).status().unwrap().success());

        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        sixbells::Secret::from_file(&path).unwrap();
    }
}
