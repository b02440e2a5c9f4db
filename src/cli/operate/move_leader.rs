//! `lograft move-leader`.

use crate::cli::args::MoveLeaderArgs;
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::render;
use crate::cli::subcommands::{raw_client, run};
use crate::cli::terminal::output;

/// Transfers leadership to another member.
pub(crate) fn move_leader(args: &MoveLeaderArgs) -> Result<(), Failure> {
    let client = raw_client(&args.client)?;
    let transfer = async {
        let moved = client.transfer_leadership(args.to.clone()).await?;
        if let Ok(list) = client.member_list(true).await
            && let Some(note) = render::temporary_move(&list.members, moved.leader_id)
        {
            print_stderr(&note);
        }
        Ok(moved)
    };
    let moved = run(transfer, "interrupted: leadership may still move to the target member")?;
    output::print(&render::moved(args.client.write_out, moved))
}
