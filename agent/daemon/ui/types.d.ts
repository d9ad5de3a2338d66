// Types of the agent's responses: the parts of proto/api.proto that the web UI reads.

type Amount = { free: number; total: number };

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
  reason: string;
  runner: string;
  addresses: string[];
  vcpus: number;
  memory_mib: number;
  disk_mib: number;
  /** Both are absent if the agent is from an older release. */
  volumes_host?: string;
  standby?: Standby | null;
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
  reason: string;
  person: string;
};
type LogLine = { at: number; text: string; by_systemd: boolean };
type Problem = {
  code: string;
  severity: string;
  subject: { kind: string; name: string } | null;
  message: string;
  hint: string;
};
type Difference<Row> = { changed: Row[]; gone: string[] };

interface Status {
  now: number;
  next_ms: number;
  cluster: { leader: string; quorum: boolean; servers: number; answered_by: string };
  /** The first problems, errors before notices. */
  problem_details: Problem[];
  /** The number of errors, including those that are not sent. */
  problem_count: number;
  rollouts: { vm: string; state: string; replicas: number; ready: number; reason: string }[];
  reboots: { now: string; left: string[]; reason: string; halted: boolean } | null;
  /** Absent if the agent is from an older release. */
  volume_jobs?: VolumeJob[];
  /** A line for each of the first hosts whose loss is not survived. Absent if the agent is from an older release. */
  losses?: string[] | null;
  hosts: Difference<Host>;
  instances: Difference<Instance>;
}

interface InstanceDetails {
  history: ClusterEvent[];
  explained: {
    instance: Instance;
    failover: string;
    verdicts: Verdict[];
    move_targets?: Verdict[];
    migration?: string;
    rules?: string;
  } | null;
  uses: { memory_bytes: number | null; processor_ns: number | null } | null;
}

interface HostDetails {
  history: ClusterEvent[];
  loss: {
    moved: string[];
    stranded: string[];
    waiting: string[];
    ends_quorum: boolean;
    outages?: { cause: string }[];
    unknown?: string[];
  } | null;
}

interface OperationPlan {
  steps: { instance: string; action: string; host: string; why: string }[];
  notes: string[];
  warnings: string[];
  down_vms: string[];
}

/** The context of a view. Its signal aborts when the user navigates away. */
type ViewContext = { root: HTMLElement; name: string; signal: AbortSignal; redraw: () => void };
/** A view returns its render function, which shows only the rows that match the filter. */
type View = (context: ViewContext) => (matches: (...words: string[]) => boolean) => void;

interface VolumeJob {
  host: string;
  state: string;
  spec: { instance: string; operation: string };
  progress: {
    step: string;
    done_bytes: number;
    total_bytes: number;
    bytes_per_second: number;
    seconds_left: number;
    detail: string;
  } | null;
}
