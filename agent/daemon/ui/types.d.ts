// Types of the agent's responses: the parts of proto/api.proto that the web UI reads.

type Amount = { free: number; total: number };
type Attachment = { network: string; addresses: string[]; dns_name: string };

interface Host {
  name: string;
  address: string;
  role: string;
  alive: boolean;
  since: number;
  leaving: boolean;
  out_of_sync: boolean;
  availability: string;
  held: number;
  lease: string;
  networks: Attachment[];
  worker: {
    cpus: Amount;
    max_vcpus: number;
    memory_mib: Amount;
    disk_mib: Amount;
    system: string;
    kvm: boolean;
    labels: Record<string, string>;
    no_fence: string;
  } | null;
}

interface Instance {
  name: string;
  vm: string;
  state: string;
  node: string;
  since: number;
  restarts: number;
  earlier_restarts: number;
  is_in_crash_loop: boolean;
  reason: string;
  runner: string;
  addresses: string[];
  guest_addresses: string[];
  networks: Attachment[];
  has_display: boolean;
  vcpus: number;
  memory_mib: number;
  disk_mib: number;
  disk_bandwidth_mib: number;
  disk_iops: number;
  volumes_host: string;
  standby: Standby | null;
  previous_standby?: Standby | null;
  migration?: Migration | null;
  last_migration?: LastMigration | null;
}

interface Migration {
  host: string;
  phase: string;
  progress: { remaining_bytes: number; total_bytes: number; sent_bytes: number; throttle_percent: number } | null;
}

type LastMigration = { error: string; pause_ms: number | null; total_ms: number };

interface Standby {
  host: string;
  purpose: string;
  state: string;
  complete_at: number;
  unclean: boolean;
  progress: { remaining_bytes: number; total_bytes: number } | null;
  writes_wait: boolean;
}

type Verdict = { node: string; obstacle: string };

type ClusterEvent = {
  number: number;
  at: number;
  kind: string;
  instance: string;
  vm: string;
  node: string;
  sentence: string;
  details: string;
  job_outcome: string;
};
type LogLine = { at: number; text: string; by_systemd: boolean };
type Problem = {
  code: string;
  severity: string;
  subject: { kind: string; name: string } | null;
  message: string;
  hint: string;
};
type ProblemGroup = { cause: Problem; effects: Problem[] };
type Difference<Row> = { changed: Row[]; gone: string[] };

interface Status {
  now: number;
  next_ms: number;
  cluster: { leader: string; quorum: boolean; servers: number; answered_by: string };
  /** The first problems, errors before notices. */
  problem_details: Problem[];
  /** The same problems, by cause. */
  problem_groups: ProblemGroup[];
  /** The number of errors, including those that are not sent. */
  problem_count: number;
  rollouts: { vm: string; state: string; replicas: number; ready: number; reason: string }[];
  reboots: { now: string; left: string[]; reason: string; halted: boolean } | null;
  volume_jobs: VolumeJob[];
  services: { vm: string; endpoints: string[]; readiness: string }[];
  /** A line for each of the first hosts whose loss is not survived. */
  losses: string[] | null;
  hosts: Difference<Host>;
  instances: Difference<Instance>;
}

interface Release {
  revision: string;
  short_revision: string;
  dirty: boolean;
  person: string;
  at: number;
}

interface InstanceDetails {
  history: ClusterEvent[];
  explained: {
    instance: Instance;
    failover: string;
    verdicts: Verdict[];
    move_targets?: Verdict[];
    migration?: string;
    readiness?: string;
    rehearsal?: string;
    rules?: string;
    floating?: string[];
    /** `running` has this instance only if it runs another release than the declared one. */
    releases?: { declared: Release | null; running: { release: Release | null }[] } | null;
  } | null;
  uses: { memory_bytes: number | null; processor_ns: number | null } | null;
  firewall?: Firewall | null;
}

interface Firewall {
  rules: { direction: string; rule: string; description: string; packets: number }[];
  warnings: string[];
}

interface HostDetails {
  history: ClusterEvent[];
  loss: {
    moved: string[];
    stranded: string[];
    waiting: string[];
    ends_quorum: boolean;
    outages?: { cause: string }[];
    addresses?: { cause: string }[];
    unknown?: string[];
  } | null;
}

interface OperationPlan {
  steps: { instance: string; action: string; host: string; why: string }[];
  notes: string[];
  warnings: string[];
  down_vms: string[];
}

interface VolumeJob {
  host: string;
  id: string;
  state: string;
  started_at: number;
  message: string;
  hint: string;
  warnings: string[];
  spec: { instance: string; operation: string; target: string; name: string };
  progress: {
    step: string;
    done_bytes: number;
    total_bytes: number;
    bytes_per_second: number;
    seconds_left: number;
    detail: string;
  } | null;
}

interface Visitor {
  name: string;
  role: string;
  /** The RPCs that the user may call. */
  calls: string[];
  /** The VMs to which the user is limited. Empty for no limit. */
  vms: string[];
  changes_volumes: boolean;
}

interface UsageSample {
  at: number;
  seconds: number;
  cpus: number | null;
  memory_bytes: number | null;
  read_bytes_per_second: number | null;
  written_bytes_per_second: number | null;
  disk_operations_per_second: number | null;
  received_bytes_per_second: number | null;
  sent_bytes_per_second: number | null;
  cpu_pressure: number | null;
  memory_pressure: number | null;
  io_pressure: number | null;
}

type CurrentUsage = Record<"hosts" | "instances", Record<string, UsageSample | undefined>> & { missing: string[] };
type JobListing = { jobs: VolumeJob[]; missing: string[] };
type UsageHistory = { samples: UsageSample[]; missing: string[] };

interface RestorePoint {
  name: string;
  host: string;
  created_at: number;
  volumes: { bytes: number }[];
  damage: string;
  other_cluster: string;
  unverified: boolean;
  unreachable: boolean;
}

/** The backups in one target, or the snapshots if the target is empty. */
type RestorePointListing = { target: string; points: RestorePoint[]; warnings: string[]; error: string };

interface Task {
  name: string;
  title: string;
  command: string[];
  state: string;
  node: string;
  since: number;
  exit: string;
  reason: string;
  cpus: number;
  memory_mib: number;
  again: string;
}
