//! A snapshot of the definitions and queues of both brokers.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use serde_json::Value;
use shovel::{ENTRY_EXCHANGE_PREFIX, Inspector};

use crate::api::ApiError;
use crate::binding_arguments;
use crate::definitions::{Definitions, Key, Section};
use crate::extensions::{Omitted, paused_queues};
use crate::listing::{self, Listing, is_selected};
use crate::side::{CONNECTION_NAME, Side, Sockets};

/// The type of exchanges that delay messages.
pub(crate) const DELAYED: &str = "x-delayed-message";

/// What one broker has.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inventory {
    /// The definitions in the selected virtual hosts, without shovels.
    pub(crate) definitions: Definitions,
    /// The definitions in the other virtual hosts.
    pub(crate) unselected: Definitions,
    pub(crate) shovels: Definitions,
    pub(crate) queues: Listing,
    /// The number of waiting messages per delayed exchange, if the broker reports it.
    pub(crate) delayed: BTreeMap<Key, Option<u64>>,
    /// The exchanges that lanes have declared.
    pub(crate) entry_exchanges: Vec<Key>,
    /// The broker exports bindings in the order of their creation.
    pub(crate) has_ordered_bindings: bool,
}

impl Inventory {
    pub(crate) async fn take(side: &Side, vhosts: &[String]) -> anyhow::Result<Self> {
        let document = side.api.get("definitions").await;
        let document =
            document.with_context(|| format!("{}: cannot export the definitions as an administrator", side.name))?;
        anyhow::ensure!(document["vhosts"].is_array(), "{}: the exported definitions are not valid JSON", side.name);
        let mut inventory = Self {
            definitions: Definitions::read(&document),
            queues: listing::totals(&side.api, vhosts).await.context(side.name)?,
            has_ordered_bindings: side.facts.is_warren,
            ..Self::default()
        };
        inventory.add_exchanges(side, vhosts).await.context(side.name)?;
        if !side.facts.is_warren {
            binding_arguments::normalize(&side.api, &mut inventory.definitions).await.context(side.name)?;
        }
        inventory.unselected = inventory.definitions.take(|key| !is_selected(key, vhosts));
        inventory.shovels = inventory.definitions.take_shovels();
        Ok(inventory)
    }

    /// RabbitMQ's export omits internal exchanges, but its listing has them.
    async fn add_exchanges(&mut self, side: &Side, vhosts: &[String]) -> Result<(), ApiError> {
        let columns = "vhost,name,type,durable,auto_delete,internal,arguments,messages_delayed";
        for mut row in side.api.list(&format!("exchanges?disable_stats=true&columns={columns}")).await? {
            let (Some(vhost), Some(name)) = (row["vhost"].as_str(), row["name"].as_str()) else { continue };
            let key = Key::new(Section::Exchanges, &[vhost, name]);
            if name.starts_with(ENTRY_EXCHANGE_PREFIX) {
                self.entry_exchanges.push(key.clone());
            }
            let delayed = row.as_object_mut().and_then(|row| row.remove("messages_delayed"));
            if row["type"] == DELAYED && is_selected(&key, vhosts) {
                self.delayed.insert(key, delayed.as_ref().and_then(Value::as_u64));
            }
            if row["internal"] == true {
                self.definitions.insert(Section::Exchanges, &row, 0);
            }
        }
        Ok(())
    }

    /// The definitions of all virtual hosts.
    pub(crate) fn all(&self) -> Definitions {
        Definitions(self.definitions.0.clone().into_iter().chain(self.unselected.0.clone()).collect())
    }

    pub(crate) fn messages(&self, queue: &Key) -> u64 {
        self.queues.get(queue).and_then(|listed| listed.messages).unwrap_or_default()
    }
}

/// What both brokers have.
#[derive(Clone, Debug, Default)]
pub(crate) struct Survey {
    /// Its definitions exclude the queues in `client_queues` and their bindings.
    pub(crate) source: Inventory,
    pub(crate) target: Inventory,
    /// Source queues that end with their client: exclusive queues, and auto-delete queues that have a consumer. A copy would never
    /// have a consumer and would never be deleted.
    pub(crate) client_queues: BTreeSet<Key>,
    /// The bindings to these queues.
    pub(crate) client_bindings: Definitions,
    /// The source queues that are paused.
    pub(crate) paused_queues: BTreeSet<Key>,
    /// The settings of the source that the target lacks. They are not in `source`.
    pub(crate) omitted: Omitted,
}

impl Survey {
    pub(crate) async fn take(network: &Sockets, [from, to]: &[Side; 2], vhosts: &[String]) -> anyhow::Result<Self> {
        let (source, target) = tokio::try_join!(Inventory::take(from, vhosts), Inventory::take(to, vhosts))?;
        let mut survey = Self { source, target, ..Self::default() };
        binding_arguments::add_hashes(&from.api, &mut survey.source.definitions).await.context(from.name)?;
        survey.paused_queues = paused_queues(&survey.source.definitions);
        if !to.facts.is_warren {
            survey.omitted = Omitted::take(&mut survey.source.definitions, &survey.target.definitions);
        }
        survey.find_exclusive_queues(from).await.context(from.name)?;
        survey.find_auto_delete_queues(network, from, vhosts).await.context(from.name)?;
        let Self { source, client_queues, client_bindings, .. } = &mut survey;
        source.definitions.take(|key| client_queues.contains(key));
        // This includes the bindings of an exclusive queue that was deleted during the survey.
        let queues: BTreeSet<Key> = source.definitions.section(Section::Queues).map(|(key, _)| key.clone()).collect();
        let is_client_binding =
            |key: &Key| key.ends().is_some_and(|[_, to]| to.section == Section::Queues && !queues.contains(&to));
        client_bindings.0.extend(source.definitions.take(is_client_binding).0);
        Ok(survey)
    }

    /// Definitions omit exclusive queues. Their bindings matter only as destinations of dead-lettered messages.
    async fn find_exclusive_queues(&mut self, side: &Side) -> Result<(), ApiError> {
        let source = &self.source;
        self.client_queues.extend(source.queues.keys().filter(|key| !source.definitions.contains(key)).cloned());
        if !self.client_queues.is_empty() {
            for row in side.api.list("bindings").await? {
                self.client_bindings.insert(Section::Bindings, &row, 0);
            }
            let queues = &self.client_queues;
            self.client_bindings.take(|key| key.ends().is_none_or(|[_, destination]| !queues.contains(&destination)));
        }
        Ok(())
    }

    /// Consumers are counted over AMQP, because RabbitMQ's statistics miss those of the last seconds.
    async fn find_auto_delete_queues(
        &mut self,
        network: &Sockets,
        side: &Side,
        vhosts: &[String],
    ) -> anyhow::Result<()> {
        let queues = self.source.definitions.section(Section::Queues);
        let queues = queues.filter(|(key, item)| item.flag("auto_delete") && !self.target.definitions.contains(key));
        let queues: Vec<&Key> = queues.map(|(key, _)| key).collect();
        let mut statistics = None;
        for group in queues.chunk_by(|a, b| a.vhost() == b.vhost()) {
            let names: Vec<&str> = group.iter().map(|key| key.parts[1].as_str()).collect();
            let consumers: Vec<Option<u64>> =
                match Inspector::connect(network, &side.quiet_uris(&group[0].parts[0]), CONNECTION_NAME).await {
                    Ok(mut inspector) => {
                        let counts = inspector.counts(&names).await?;
                        inspector.close().await;
                        counts.into_iter().map(|counts| Some(counts?.consumers.into())).collect()
                    }
                    // Until the migration's user exists, the operator's account may lack access to the virtual host.
                    Err(_) if !side.has_own_user() => {
                        let listing = match &statistics {
                            Some(listing) => listing,
                            None => statistics.insert(listing::statistics(&side.api, vhosts).await?),
                        };
                        group.iter().map(|key| listing.get(key)?.consumers).collect()
                    }
                    Err(error) => return Err(error.into()),
                };
            let used = group.iter().zip(consumers).filter(|(_, consumers)| *consumers != Some(0));
            self.client_queues.extend(used.map(|(key, _)| (*key).clone()));
        }
        Ok(())
    }
}
