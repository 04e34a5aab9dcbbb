//! Implements `skiff member recover`. This command lets a surviving master continue alone after the
//! quorum is lost.

use anyhow::Context;

use super::{Master, Outcome, REJOIN_OTHERS_ADVICE, old_data_location_message};
use crate::decision::{Intent, Plan};
use crate::disk::keys::RaftGroup;
use crate::disk::record::Record;
use crate::disk::{self, FORCED, REPLACED, former, store_dir};
use crate::peers::Query;
use crate::survey::ObservedMasterState;

/// Makes this master the only member of a new Raft group.
pub async fn recover(Master { data_dir, is_running }: Master<'_>) -> anyhow::Result<Outcome> {
    let Some(mut survey) =
        ObservedMasterState::inspect_local_master_for_repair(data_dir, is_running).await
    else {
        return Ok(Outcome::NeedsStop);
    };
    survey.query_peers(Query::Thorough).await;
    if survey.decide_start_or_repair(Intent::Recover)? == Plan::Resume {
        return Ok(Outcome::Done(vec!["this master has a quorum; nothing to recover".into()]));
    }
    if is_running {
        return Ok(Outcome::NeedsStop);
    }
    let former = former::save_copy_of_keys_and_database(data_dir)?;
    disk::remove_durably(&data_dir.join(FORCED))?;
    let keys = survey.keys.context("this master's keys are missing")?;
    let store = keys.open_store(&store_dir(data_dir), RaftGroup::ForceNew).await?;
    // Reset the revision that is saved in `store.json`. The recovered store derives its new
    // revision from the clock. If the clock is behind, the new revision may be lower than the saved
    // one.
    Record { revision: 0, ..survey.own_record }.save(data_dir)?;
    Record::update_on_disk(data_dir, &store, None)?;
    store.close().await?;
    disk::remove_durably(&data_dir.join(REPLACED))?;
    let done = "this master continues alone; writes that it had not received from the other masters \
         are lost";
    let lines = [
        Some(done.to_owned()),
        old_data_location_message(Some(former)),
        Some(REJOIN_OTHERS_ADVICE.to_owned()),
    ];
    Ok(Outcome::Done(lines.into_iter().flatten().collect()))
}
