//! Decides whether a build may continue from the state of another build.
//!
//! **A build never drops a value unless its own `MAY_LOSE` names the field.** No rule asks which
//! build is newer, because a hotfix of an old branch and a deliberate removal are the same program.
//!
//! 1. A build that lacks an undeclared field is refused whatever the stored values are, because
//!    the log may imply values that are in no file.
//! 2. The exception is a *young* field: the cluster has run a build with the same commands that
//!    lacked it too, and whose `RELEASE` was no lower. Only a release guard, a new command or a new
//!    parameter may fill a new field. The guard cannot be active, and replay refuses the other two,
//!    so it is enough to scan the saved state for values. After that rollback, the field stays young
//!    for later builds on the same node, whose snapshot may still list it.
//! 3. A build is refused if the state has discarded one of its fields, because other members may
//!    still have the values.
//!
//! A missing record of a young field can only cause a refusal.

use super::{
    app_schema::{AppSchema, WriterSchema},
    compare::MissingField,
    defaults::DroppedFields,
    history::SchemaHistory,
    lineage_record::{Build, FieldHistory, Inferred, Lineage},
    rules::dropped_field_reason,
};

impl WriterSchema {
    /// Returns a field of `reader` that this state has discarded.
    pub(crate) fn returned_field(&self, reader: &AppSchema) -> Option<String> {
        let lineage = self.lineage.as_ref()?;
        // `7095c113` lets a field return if it is in `MAY_LOSE`, and its states must still load.
        let is_waived =
            |path: &String| lineage.commands.is_none() && reader.may_lose.contains(path);
        let mut unsaved = self.state.missing_fields(&reader.state).into_iter();
        unsaved
            .find(|it| lineage.past.gone.contains(&it.path) && !is_waived(&it.path))
            .map(|it| it.path)
    }
}

impl SchemaHistory {
    /// Returns the lineage for a state that `writer`, this node's build, saves.
    pub(crate) fn lineage_of(&self, writer: &AppSchema) -> Lineage {
        let FieldHistory { added, discarded, .. } = self.fields.clone().unwrap_or_default();
        Lineage {
            app_version: writer.app_version,
            past: Inferred { gone: discarded, replaced: self.inferred.replaced.clone() },
            defaults: self.defaults.get(&writer.state_fingerprint()).cloned().unwrap_or_default(),
            commands: Some(writer.command_fingerprint()),
            added,
        }
    }

    /// Returns the fields of `writer` that `reader` lacks, and that must hold only their defaults.
    ///
    /// # Errors
    /// Returns the reason if `reader` is refused whatever the values are.
    pub(crate) fn fields_at_risk(
        &self,
        reader: &AppSchema,
        writer: &WriterSchema,
    ) -> Result<DroppedFields, String> {
        let mut at_risk = DroppedFields::default();
        if writer.state == reader.state {
            return Ok(at_risk);
        }
        if let Some(path) = writer.returned_field(reader) {
            return Err(format!(
                "the snapshot lacks the field `{path}`, because an application version has removed \
                 it. This node would give it another value than the members that still have it. \
                 The data is untouched. If that removal is being rolled out, upgrade this node \
                 next. If only this node ran that version, replace this node. Otherwise, deploy \
                 this logic without the field, or give the field a new name. See \
                 docs/upgrades.md#roll-back"
            ));
        }

        if let Some(reason) = self.undeclared_removal(reader, writer) {
            return Err(reason);
        }

        let may_lose = self.may_lose(reader);
        if reader.state.missing_fields(&writer.state).iter().any(|it| !it.is_in(&may_lose)) {
            // A table's older rows may have the field under an alias.
            let with_aliases = writer.state.fields_missing_from(&reader.state);
            at_risk.extend(with_aliases, writer.lineage.as_ref().map(|it| &it.defaults), &may_lose);
        }
        Ok(at_risk)
    }

    /// Describes a field of `writer` that `reader` lacks, and that is neither declared nor young.
    pub(super) fn undeclared_removal(
        &self,
        reader: &AppSchema,
        writer: &WriterSchema,
    ) -> Option<String> {
        let may_lose = self.may_lose(reader);
        let field = reader.state.missing_fields(&writer.state).into_iter().find(|field| {
            !field.is_in(&may_lose) && !self.is_young(field, reader, writer.lineage.as_ref())
        })?;
        Some(dropped_field_reason(&field.path, &field.added))
    }

    fn is_young(&self, field: &MissingField, reader: &AppSchema, writer: Option<&Lineage>) -> bool {
        if self.fields.as_ref().is_some_and(|it| it.rolled_back.contains(&field.path)) {
            return true;
        }

        let paths = [field.path.clone(), field.written_path()];
        let records = [self.fields.as_ref().map(|it| &it.added), writer.map(|it| &it.added)];
        let mut builds = Vec::<Build>::new();
        for added in records.into_iter().flatten() {
            builds.extend(paths.iter().filter_map(|path| added.get(path)).flatten());
        }
        if builds.iter().any(|(release, commands)| {
            reader.app_version <= *release && reader.command_fingerprint() == *commands
        }) {
            return true;
        }

        // Earlier releases record only which schemas have run. An ID omits the `RELEASE`.
        let has_run = |past: &Inferred| past.replaced.contains(&reader.id());
        let is_raised = writer.is_some_and(|it| reader.app_version > it.app_version)
            || builds.iter().any(|(release, _)| reader.app_version > *release);
        !is_raised && (has_run(&self.inferred) || writer.is_some_and(|it| has_run(&it.past)))
    }

    /// Records that `reader`, this node's build, continues from a state that `writer` has held.
    pub(crate) fn continue_from(&mut self, reader: &AppSchema, writer: &WriterSchema) {
        let may_lose = self.may_lose(reader);
        let dropped = reader.state.missing_fields(&writer.state).into_iter();
        let (declared, mut young): (Vec<_>, Vec<_>) = dropped.partition(|it| it.is_in(&may_lose));
        young.retain(|field| self.is_young(field, reader, writer.lineage.as_ref()));

        let fields = self.fields.get_or_insert_default();
        fields.discarded.extend(declared.into_iter().map(|it| it.path));
        fields.rolled_back.extend(young.into_iter().map(|it| it.path));

        if let Some(lineage) = &writer.lineage {
            let rename = reader.state.path_translation(&writer.state);
            fields.discarded.extend(lineage.past.gone.iter().flat_map(|path| rename(path)));
            for (path, builds) in &lineage.added {
                for path in rename(path) {
                    fields.added.entry(path).or_default().extend(builds);
                }
            }

            // The log may still imply values for a field that the writer has discarded.
            for field in writer.state.missing_fields(&reader.state) {
                if let Some(commands) = lineage.commands
                    && !field.is_in(&lineage.past.gone)
                {
                    let builds = fields.added.entry(field.written_path()).or_default();
                    builds.insert((lineage.app_version, commands));
                }
            }
        }
        fields.discard(may_lose, &reader.state);
    }
}

#[cfg(test)]
mod tests;
