// The part of noVNC's API that display.js uses. The package has no types.
declare module "@novnc/novnc" {
  export default class RFB extends EventTarget {
    constructor(target: HTMLElement, channel: object);
    background: string;
    scaleViewport: boolean;
    sendCtrlAltDel(): void;
  }
}
