//! Warns before a file system that Blixard writes to is full.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_host::backup::targets::restic::settings::ResticSettings;
use blixard_host::files::space::Space;
use blixard_host::run_dir::{self, RunDir};
use blixard_host::shared_storage;
use blixard_host::systemd::HostUnits;
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::mounts::{self, MountCheck};
use blixard_model::types::{Need, NodeName};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::config::Config;
use crate::disk_task::DiskTask;
use crate::doctor::{DISK_WARNING_PERCENT, used_percent};
use crate::volume_jobs::JobDir;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);
/// The file in the data directory with the warnings, for a file system that cannot be measured after a reboot.
const WARNINGS_FILE: &str = "low-space.json";
/// A warning lasts until the usage is below this.
const CLEAR_PERCENT: u64 = 85;

/// What Blixard keeps in a location.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Content {
    Data,
    Runners,
    RuntimeFiles,
    Backups,
    SharedVolumes,
    LinkedImage,
}

/// A file system is named after the first of its locations in this order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Location {
    content: Content,
    path: PathBuf,
}

/// Runs until the agent stops.
pub async fn monitor<U: HostUnits>(handle: Handle, units: Arc<U>, config: Config, output: watch::Sender<Vec<Problem>>) {
    let run_dir = RunDir::new(&config.node.run_dir);
    let root = VolumeDir::new(&config.node.data_dir).root().to_owned();
    let Ok(root) = tokio::task::spawn_blocking(move || mounts::resolve(&root)).await else { return };

    let mut locator = Locator::new(&config, root);
    let mut measuring = BTreeMap::new();
    let mut known_jobs = None;
    let file = config.node.data_dir.join(WARNINGS_FILE);
    let mut low = LowSpace::load(&file);
    let mut storing = DiskTask::new(MEASURE_TIMEOUT);

    while let Ok(needs) = handle.read(|state, _| state.needs().clone()) {
        let locations = locator.locations(needs).await;
        let before = low.clone();
        measuring.retain(|location, _| locations.contains(location));
        low.0.retain(|location, _| locations.contains(location));

        let jobs: Vec<_> = JobDir::new(&run_dir).all().into_iter().map(|job| (job.id, job.record.job.state)).collect();
        let may_have_backed_up = known_jobs.as_ref() != Some(&jobs);
        known_jobs = Some(jobs);

        for location in locations {
            let space = match location.content {
                Content::SharedVolumes => shared_storage::monitor::space(&run_dir, &location.path),
                // Polling would keep an automounted or sleeping target busy, so it is measured only after a job, or
                // while it is nearly full.
                Content::Backups if !may_have_backed_up && !low.0.contains_key(&location) => None,
                _ => {
                    let task = measuring.entry(location.clone()).or_insert_with(|| DiskTask::new(MEASURE_TIMEOUT));
                    task.run(|| tokio::spawn(measure(Arc::clone(&units), config.clone(), location.clone())))
                        .await
                        .flatten()
                }
            };
            low.update(location, space);
        }

        output.send_replace(low.problems(config.name()));
        if low.0.keys().ne(before.0.keys()) {
            let warnings = low.clone();
            let file = file.clone();
            storing.run(|| tokio::task::spawn_blocking(move || warnings.store(&file))).await;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Finds the locations to measure.
struct Locator {
    data_dir: PathBuf,
    /// The resolved root of the volumes.
    root: PathBuf,
    configured: Vec<Location>,
    /// The linked images from the last listing that has finished in time.
    links: Vec<Location>,
    listing: DiskTask<Vec<Location>>,
}

impl Locator {
    fn new(config: &Config, root: PathBuf) -> Self {
        Self {
            data_dir: config.node.data_dir.clone(),
            root,
            configured: configured_locations(config),
            links: Vec::new(),
            listing: DiskTask::new(MEASURE_TIMEOUT),
        }
    }

    /// Returns the configured locations, the linked images, and the mounts that VMs with these `needs` use.
    async fn locations(&mut self, needs: BTreeSet<Need>) -> BTreeSet<Location> {
        let volumes = VolumeDir::new(&self.data_dir);
        if let Some(links) = self.listing.run(|| tokio::task::spawn_blocking(move || linked_images(&volumes))).await {
            self.links = links;
        }

        let known = self.configured.iter().chain(&self.links).cloned();
        known.chain(mounted_locations(&self.root, needs)).collect()
    }
}

/// Measures a location. The bare mount point of a backup target says nothing about the target.
async fn measure<U: HostUnits>(units: Arc<U>, config: Config, Location { content, path }: Location) -> Option<Space> {
    let space = units.space(path.clone()).await?;
    if content == Content::Backups {
        let volumes = VolumeDir::new(&config.node.data_dir);
        let check = move || volumes.check_mounts(&path, config.backups.mount_point.as_deref(), MountCheck::All);
        tokio::task::spawn_blocking(check).await.ok()?.ok()?;
    }
    Some(space)
}

fn configured_locations(config: &Config) -> Vec<Location> {
    let data_dir = &config.node.data_dir;
    let restic = config.backups.restic.as_ref();
    let all = [
        (Content::Data, Some(data_dir.clone())),
        (Content::Data, Some(config.raft_dir())),
        (Content::Data, Some(VolumeDir::new(data_dir).root().to_owned())),
        (Content::Data, Some(data_dir.join("tasks"))),
        (Content::Runners, Some("/nix/store".into())),
        (Content::RuntimeFiles, Some(config.node.run_dir.clone())),
        (Content::RuntimeFiles, restic.and_then(|restic| restic.cache_dir.clone())),
        (Content::Backups, config.backups.directory.clone()),
        (Content::Backups, restic.and_then(ResticSettings::local_path)),
    ];
    all.into_iter().filter_map(|(content, path)| Some(Location { content, path: path? })).collect()
}

/// Returns the instances' directories in `root` that are mounts, and the shared storage among `needs`.
fn mounted_locations(root: &Path, needs: BTreeSet<Need>) -> impl Iterator<Item = Location> {
    let instances = mounts::mounted_instances(root).into_iter();
    let local = instances.map(|id| Location { content: Content::Data, path: root.join(id.to_string()) });
    local.chain(needs.into_iter().filter_map(|need| match need {
        Need::Mount(path) => Some(Location { content: Content::SharedVolumes, path: path.into() }),
        _ => None,
    }))
}

/// Returns the targets of the images that are symbolic links.
fn linked_images(volumes: &VolumeDir) -> Vec<Location> {
    let mut targets = Vec::new();
    for entry in std::fs::read_dir(volumes.root()).into_iter().flatten().flatten() {
        let images = volumes.poll_images(&entry.file_name().to_string_lossy()).ok().flatten().unwrap_or_default();
        let links = images.iter().filter_map(|image| entry.path().join(image).read_link().ok());
        targets.extend(links.map(|link| Location { content: Content::LinkedImage, path: entry.path().join(link) }));
    }
    targets
}

/// The last measurement of each location whose file system is nearly full.
#[derive(Clone, Default)]
struct LowSpace(BTreeMap<Location, Warning>);

#[derive(Clone, Serialize, Deserialize)]
struct Warning {
    space: Space,
    /// The first location on the file system that was nearly full. It identifies the problem, even after its removal.
    resource: PathBuf,
}

impl LowSpace {
    fn load(file: &Path) -> Self {
        Self(run_dir::read::<Vec<_>>(file).ok().flatten().into_iter().flatten().collect())
    }

    fn store(&self, file: &Path) {
        if let Err(error) = run_dir::write(file, &Vec::from_iter(&self.0)) {
            tracing::warn!(error = blixard_sys::error_chain(&error), "cannot store the warnings about disk space");
        }
    }

    /// Records a measurement. Without one, the last result stays.
    fn update(&mut self, location: Location, space: Option<Space>) {
        let Some(space) = space else { return };
        let known = self.0.remove(&location);
        let known = known.or_else(|| self.0.values().find(|other| other.space.device == space.device).cloned());
        let threshold = if known.is_some() { CLEAR_PERCENT } else { DISK_WARNING_PERCENT };
        if used_percent(space.bytes, space.free_bytes).max(used_percent(space.inodes, space.free_inodes)) >= threshold {
            let resource = known.map_or_else(|| location.path.clone(), |known| known.resource);
            self.0.insert(location, Warning { space, resource });
        }
    }

    /// Returns one problem for each file system.
    fn problems(&self, host: &NodeName) -> Vec<Problem> {
        let mut devices = BTreeSet::new();
        let distinct = self.0.iter().filter(|(_, warning)| devices.insert(warning.space.device));
        distinct.map(|(location, warning)| problem(host, location, warning)).collect()
    }
}

fn problem(host: &NodeName, location: &Location, Warning { space, resource }: &Warning) -> Problem {
    let path = location.path.display();
    let bytes = used_percent(space.bytes, space.free_bytes);
    let inodes = used_percent(space.inodes, space.free_inodes);
    let usage = if inodes > bytes && bytes < CLEAR_PERCENT {
        format!("has used {inodes} % of its inodes")
    } else {
        format!("is {bytes} % full, with {} MiB free", space.free_bytes >> 20)
    };
    let hint = match location.content {
        Content::Data => "free some space, or extend it; `blixard volume ls` lists the copies that were set aside",
        Content::Runners => "run `nix-collect-garbage` on the host",
        Content::Backups => "free some space, or keep fewer backups",
        Content::RuntimeFiles | Content::SharedVolumes | Content::LinkedImage => "free some space, or extend it",
    };
    let message = format!("the file system of {path} on {host} {usage}");
    Problem {
        resource: resource.display().to_string(),
        ..Problem::new(ProblemCode::DiskSpaceLow, Subject::Host(host.as_str()), message, hint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(percent: u64) -> Space {
        Space { bytes: 100 << 20, free_bytes: (100 - percent) << 20, ..Space::default() }
    }

    fn messages_after(low: &mut LowSpace, path: &str, space: Option<Space>) -> Vec<String> {
        low.update(Location { content: Content::Data, path: path.into() }, space);
        low.problems(&"alpha".parse().unwrap()).into_iter().map(|problem| problem.message).collect()
    }

    #[test]
    fn a_warning_starts_at_90_percent_and_ends_with_a_measurement_below_85() {
        let mut low = LowSpace::default();
        let percents = [Some(89), Some(90), Some(85), None, Some(84), Some(89)];
        let counts = percents.map(|percent| messages_after(&mut low, "/data", percent.map(filled)).len());
        assert_eq!(counts, [0, 1, 1, 1, 0, 0]);
    }

    #[test]
    fn a_problem_keeps_its_identity_while_locations_come_and_go() {
        let mut low = LowSpace::default();
        messages_after(&mut low, "/big/web.img", Some(filled(95)));
        messages_after(&mut low, "/big/db.img", Some(filled(87)));
        low.0.pop_last();
        let [problem] = low.problems(&"alpha".parse().unwrap()).try_into().unwrap();
        assert!(problem.resource == "/big/web.img" && problem.message.contains("/big/db.img"), "{problem:?}");
    }

    #[test]
    fn each_file_system_is_named_once_with_what_it_lacks() {
        let mut low = LowSpace::default();
        messages_after(&mut low, "/data/vms", Some(filled(98)));
        messages_after(&mut low, "/data", Some(filled(98)));
        messages_after(&mut low, "/without-size", Some(Space { device: 1, ..Space::default() }));
        assert_eq!(
            messages_after(&mut low, "/nix", Some(Space { device: 2, inodes: 100, free_inodes: 5, ..filled(10) })),
            [
                "the file system of /data on alpha is 98 % full, with 2 MiB free",
                "the file system of /nix on alpha has used 95 % of its inodes"
            ]
        );
    }
}
