// The types of what the pages use of preact.js. tsc cannot infer them from the minified code.

export function html(strings: TemplateStringsArray, ...values: unknown[]): any;
export function render(tree: unknown, parent: Element): void;
export function useState<T = any>(initial?: any): [T, (next: any) => void];
export function useRef<T = any>(initial?: any): { current: T };
export function useEffect(effect: () => unknown, inputs?: readonly unknown[]): void;
export function useLayoutEffect(effect: () => unknown, inputs?: readonly unknown[]): void;
