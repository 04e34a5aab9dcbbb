//! `skiff member recover`: a survivor continues alone after the loss of the quorum.

use anyhow::Context;

use super::{Master, Outcome, REJOIN_OTHERS, told_aside};
use crate::decision::{Intent, Plan};
use crate::disk::record::Record;
use crate::disk::{self, FORCED, REPLACED, former, store_dir};
use crate::survey::Survey;

/// Makes this master the only member of a new group.
pub async fn recover(Master { data_dir, is_running }: Master<'_>) -> anyhow::Result<Outcome> {
    let Some(mut survey) = Survey::of_master(data_dir, is_running).await else {
        return Ok(Outcome::NeedsStop);
    };
    survey.ask_peers(true).await;
    if survey.decide(Intent::Recover)? == Plan::Resume {
        return Ok(Outcome::Done(vec!["this master has a quorum; nothing to recover".into()]));
    }
    if is_running {
        return Ok(Outcome::NeedsStop);
    }
    let former = former::keep_copy(data_dir)?;
    disk::remove(&data_dir.join(FORCED))?;
    let keys = survey.keys.context("the keys are missing")?;
    let store = keys.open(&store_dir(data_dir), true).await?;
    // With a clock that is behind, the new revision may be below the recorded one.
    Record { revision: 0, ..survey.own }.save(data_dir)?;
    Record::update(data_dir, &store, None)?;
    store.close().await?;
    disk::remove(&data_dir.join(REPLACED))?;
    let done = "this master continues alone; writes that it had not received are lost";
    let lines = [Some(done.to_owned()), told_aside(Some(former)), Some(REJOIN_OTHERS.to_owned())];
    Ok(Outcome::Done(lines.into_iter().flatten().collect()))
}
