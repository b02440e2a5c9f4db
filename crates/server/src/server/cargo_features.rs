//! Refuses the settings that this build cannot honor, before the node binds a port or writes a file.

use lograft_config::ServerConfig;
use lograft_types::uploads::BackupUrl;

use super::StartError;

pub(super) fn check(config: &ServerConfig) -> Result<(), StartError> {
    let missing = |setting, feature| Err(StartError::MissingCargoFeature { setting, feature });
    if !cfg!(feature = "s3") && matches!(config.backup_url, Some(BackupUrl::S3 { .. })) {
        return missing("an s3:// URL in --backup-url", "s3");
    }
    if !cfg!(feature = "backup-encryption") && config.backup_key_file.is_some() {
        return missing("--backup-key-file", "backup-encryption");
    }
    if !cfg!(feature = "opentelemetry") && config.otlp_endpoint.is_some() {
        return missing("--otlp-endpoint", "opentelemetry");
    }
    Ok(())
}
