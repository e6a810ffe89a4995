/* Percent-encoded keys and namespaces as operators read them. synod/formats/_readable_names.py explains the rule. */
const STORED = /^[\w.~%/-]+$/;
const CHARACTER = /%[0-7][0-9A-F]|%[C-F][0-9A-F](?:%[89AB][0-9A-F])+/g;

const decoded = (escapes) => {
  try {
    const character = decodeURIComponent(escapes);
    return /[\p{C}\p{Z}]/u.test(character) || STORED.test(character) ? escapes : character;
  } catch {
    return escapes; // invalid UTF-8
  }
};

const readable = (stored) => (STORED.test(stored) ? stored.replace(CHARACTER, decoded) : stored);

export const readableLockPath = (path) => path.replace(/^(.*\/locks\/)([^/]+\/[^/]+)$/, (_, root, rest) => root + readable(rest));

export const readableStateName = (name) => name.replace(/^(system:)(.+)$/, (_, kind, namespace) => kind + readable(namespace));
