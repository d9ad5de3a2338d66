// Types of the web UI itself. Those of the agent's responses are in types.d.ts, which is generated.

/** Returns whether the words of a row match the user's filter. */
type Filter = (...words: string[]) => boolean;
type ViewProps = { name: string; matches: Filter };
type Children = import("preact").ComponentChildren;

/** What an action applies to: its name in the dialog, and the fields of its request. */
type Subject = { label: string; fields: Record<string, string> };

interface Action {
  title: string;
  /** The heading of the dialog, if it is not the title followed by the subject. */
  heading?: (subject: string) => string;
  /** The RPC that the user must be allowed to call. */
  call: string;
  effect: string;
  /** What the action can destroy. */
  risk?: string;
  /** Whether the user must type the name of the subject. */
  requiresName?: boolean;
  /** An optional plan does not block the action if it cannot be computed for a subject. */
  plan?: "optional" | "required";
  changesVolumes?: boolean;
}

interface Column<Row> {
  title: string;
  /** The sort key, which is also the content unless there is a `cell`. Without it, the column does not sort. */
  value?: (row: Row) => string | number | null | undefined;
  cell?: (row: Row) => Children;
  /** A numeric column is aligned right, and sorts in descending order first. */
  numeric?: boolean;
  wraps?: boolean;
}

interface Graph {
  title: string;
  format: (value: number) => string;
  /** The least upper end of the axis, so that noise does not look like load. */
  minRange: number;
  series: Partial<Record<keyof UsageSample, string>>;
  isBytes?: boolean;
}

/** A message from the console's frame. */
type ConsoleMessage = { input?: string; size?: { columns: number; rows: number } };

// The globals of the console's frame.
declare const Terminal: typeof import("@xterm/xterm").Terminal;
declare const FitAddon: typeof import("@xterm/addon-fit");
