//! The plans of `backup` and `restore`.

use warren_admin_api::{Request, RestoreCall};

use super::{Plan, Show};
use crate::BackupFile;
use crate::line::Backup;

/// `vhost` is the virtual host from the command line, if any.
pub(super) fn plan(command: Backup, vhost: Option<String>) -> Plan {
    let (request, file, verifies) = match command {
        Backup::Backup { file, verify } => (Request::Backup { vhost }, file, verify),
        Backup::Restore { file, queue, new_name, keep_expired, resume } => {
            let call = RestoreCall {
                vhost: vhost.or_else(|| queue.as_ref().map(|_| "/".to_owned())),
                queue,
                new_name,
                keeps_expired: keep_expired,
                id: resume.unwrap_or_default(),
                resumes: resume.is_some(),
            };
            (Request::Restore(call), file, false)
        }
    };
    let path = Some(file).filter(|file| file.as_os_str() != "-");
    Plan { show: Show::Backup(BackupFile { path, verifies }), ..Plan::done(request, "") }
}
