/* Times, numbers and JSON as text. The replica sends moments, so a row that only grows older is not sent again. */
import { h } from "./dom.js";
import { lang } from "./language.js";

let ahead = 0; // the replica's clock minus this one, in ms
export const setClock = (ms) => {
  ahead = ms - Date.now();
};

export const span = (ms, rough) => {
  const s = Math.max(0, Math.floor(ms / 1000));
  const u = lang === "zh" ? [" 秒", " 分钟", " 小时", " 天"] : [" s", " min", " h", " d"];
  if (s < 60) return s + u[0];
  if (s < 3600) return Math.floor(s / 60) + u[1] + (!rough && s < 600 && s % 60 ? " " + (s % 60) + u[0] : "");
  if (s < 86400)
    return Math.floor(s / 3600) + u[2] + (!rough && s % 3600 >= 60 ? " " + Math.floor((s % 3600) / 60) + u[1] : "");
  return Math.floor(s / 86400) + u[3];
};

export const now = () => Date.now() + ahead;

export const moment = (at) => new Date(at - ahead).toLocaleString(lang === "zh" ? "zh-CN" : "en-GB");

export const since = (at, rough) =>
  h("time", { "data-at": at, "data-rough": rough, title: moment(at) }, span(now() - at, rough));

export const until = (at, rough) =>
  h("time", { "data-at": at, "data-rough": rough, "data-until": true, title: moment(at) }, span(at - now(), rough));

export const tick = () =>
  document.querySelectorAll("time[data-at]").forEach((e) => {
    const s = span("until" in e.dataset ? e.dataset.at - now() : now() - e.dataset.at, "rough" in e.dataset);
    if (e.textContent !== s) e.textContent = s;
  });

export const counted = (n) => n.toLocaleString("en");

export const rounded = (value) => counted(+value.toFixed(value >= 100 ? 0 : value >= 1 ? 1 : 2));

export const sized = (n) => {
  const i = Math.min(3, Math.floor(Math.log2(n || 1) / 10));
  return counted(Math.round((n / 1024 ** i) * 10) / 10) + " " + ["B", "KiB", "MiB", "GiB"][i];
};

const indented = (json) => {
  // the numbers stay as they are written: JavaScript would round large ones
  let depth = 0;
  const line = (change) => "\n" + "  ".repeat((depth += change));
  return json.replace(/"(?:[^"\\]|\\.)*"|[{[]\s*[}\]]|[{}[\],:]|\s+/g, (part) =>
    /^["]/.test(part)
      ? part
      : /^\s/.test(part)
        ? ""
        : part.length > 1
          ? part[0] + part.at(-1)
          : part === ":"
            ? ": "
            : part === ","
              ? "," + line(0)
              : /[{[]/.test(part)
                ? part + line(1)
                : line(-1) + part,
  );
};

export const pretty = (d) => {
  try {
    JSON.parse(d.value);
    return indented(d.value);
  } catch {
    /* not JSON */
  }
  return /[\u0000-\u0008\ufffd]/.test(d.value) ? d.hex : d.value;
};
