//! The values of environment variables may be secret.

use lograft_harness::process::program;
use tokio::process::Command;

#[tokio::test]
async fn the_help_and_usage_errors_name_a_variable_without_its_value() {
    for (variable, arguments) in [
        ("LOGRAFT_BACKUP_URL", "backups --help"),
        ("LOGRAFT_WRITE_OUT", "help member add"),
        ("LOGRAFT_WRITE_OUT", "get -h"),
        ("LOGRAFT_ENDPOINTS", "member list"),
        ("LOGRAFT_WRITE_OUT", "get k"),
    ] {
        let mut command = Command::new(program());
        command.args(arguments.split(' ')).env(variable, "https://root:hunter2@n1:2379");
        let output = command.output().await.unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(printed.contains(variable) && !printed.contains("hunter2"), "{arguments}: {printed}");
    }
}
