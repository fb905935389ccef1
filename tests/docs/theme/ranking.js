// Ranks the manual's sections. lunr stems the words and scores each one; a section need not have all of them.
"use strict";

// Other systems use these words for the same thing.
const SYNONYMS = [
  ["workflow", "run", "flow"],
  ["activity", "step", "task", "job"],
  ["error", "exception", "failure"],
  ["delete", "purge", "remove", "prune"],
  ["node", "server"],
  ["console", "dashboard", "ui", "gui"],
  ["serialize", "serializable", "serializer"],
  ["postgresql", "postgres"],
  ["kubernetes", "k8s"],
  ["async", "asynchronous"],
  ["sync", "synchronous"],
  ["max", "maximum"],
  ["nondeterminism", "nondeterministic", "determinism", "deterministic"],
  ["multi", "multiple", "several"],
  ["machine", "host"],
  ["schedule", "cron"],
  ["alert", "notify", "notification"],
  ["tls", "mtls", "ssl"],
  ["show", "view", "see"],
  ["whole", "entire"],
  ["input", "argument", "parameter"],
  ["ended", "finished"],
  ["cancel", "abort", "revoke"],
  ["pause", "suspend"],
  ["periodic", "recurring"],
  ["label", "tag"],
  ["rollback", "revert", "undo"],
  ["retry", "rerun", "requeue"],
  ["timer", "sleep"],
  ["parallel", "concurrent"],
  ["folder", "directory"],
  ["config", "configuration", "settings"],
  ["corrupt", "damaged"],
  ["duplicate", "unique"],
];
// The stemmer takes these forms of a word for different words.
const FORMS = [
  ["fail", "failure"],
  ["child", "children"],
  ["queue", "queued"],
  ["send", "sent"],
  ["recover", "recovery"],
  ["auth", "authentication"],
  ["duplicate", "deduplicate", "dedup"],
  ["priority", "prioritize"],
  ["autoscale", "autoscaling"],
  ["discover", "discovery"],
  ["clean", "cleanup"],
];
// Users name a rhythm, and not the feature.
const RHYTHM = /\b(?:(?:every|each|once an?|once per|twice an?) (?:\d+ |few )?(?:minute|hour|night|morning|week|month|year|\w*day)s?|hourly|nightly|daily|weekly|monthly)\b/gi;
const SYNONYM_WEIGHT = 0.4;
const PREFIX_WEIGHT = 0.5;

// The lists of names, codes and syntax mention every word, so they rank below the prose.
const LISTS = /^(docs\/api|docs\/reference\/(lint-codes|glossary)|reference|grammar|repl|workflows)\b/;
const LIST_WEIGHT = 0.8;
// A guide has the common case, and links to the rare ones.
const GUIDES = /^docs\/(faq|write|ship|test|integrate|operate)\b/;
const GUIDE_WEIGHT = 1.12;
// On these pages, a heading without text only groups the questions, and is no result.
const QUESTIONS = /\/(faq|(task-)?recipes)\.html#/;

const CODE_BLOCKS = /<pre>.*?<\/pre>/gs;
const ENTITIES = { amp: "&", lt: "<", gt: ">", quot: '"', "#39": "'", "#x27": "'" };

function plainText(html) {
  return html
    .replace(/<\/?(code|em|strong)>/g, "")
    .replace(/<[^>]*>/g, " ")
    .replace(/&(amp|lt|gt|quot|#39|#x27);/g, (_, name) => ENTITIES[name])
    .replace(/\s+/g, " ")
    .trim();
}

function stem(word) {
  return lunr.stemmer(new lunr.Token(word)).toString();
}

// Return the stems of all groups that have a stem.
function related(groups, own) {
  return groups.map((words) => words.map(stem)).filter((stems) => stems.includes(own)).flat();
}

function phraseOf(text) {
  return ` ${text.toLowerCase().split(lunr.tokenizer.separator).join(" ").trim()} `;
}

// Keywords count twice: they name the section's subject, which a word in its text may not.
function searchedText(section) {
  const keywords = KEYWORDS[section.location] ?? "";
  return `${section.text} ${keywords} ${keywords}`;
}

// Return the weight of a section that has the query's words in a row.
function phraseWeight(section, phrase) {
  if (phraseOf(section.title).includes(phrase)) return 1.2;
  return phraseOf(searchedText(section)).includes(phrase) ? 1.1 : 1;
}

function createIndex(sections) {
  return lunr(function () {
    this.pipeline.remove(lunr.trimmer); // It knows only ASCII.
    this.b(0.5); // A short section is less often the better one than lunr assumes.
    this.field("title", { boost: 3 });
    this.field("text", { extractor: searchedText });
    this.field("page", { boost: 1.2 });
    this.field("code", { boost: 0.3 });
    sections.forEach((section, id) => this.add({ id, ...section }));
  });
}

// Return a function that finds the sections for a query, best first. `items` are those of the site's search.json.
function createSearch(items) {
  lunr.tokenizer.separator = /[^\p{L}\p{N}]+/u;
  const sections = items.filter((item) => item.text || !QUESTIONS.test(item.location)).map((item) => ({
    location: item.location,
    path: item.path.map(plainText),
    page: plainText(item.path.at(-1) ?? ""),
    title: plainText(item.title),
    text: plainText(item.text.replace(CODE_BLOCKS, " ")),
    code: plainText((item.text.match(CODE_BLOCKS) ?? []).join(" ")),
  }));
  const index = createIndex(sections);

  // Return each section's score for a word, by the word's best form.
  function scoresOf(word) {
    const own = stem(word);
    const weights = new Map(related(SYNONYMS, own).map((term) => [term, SYNONYM_WEIGHT]));
    for (const term of [own, ...related(FORMS, own)]) weights.set(term, 1);
    weights.set(`${word}*`, PREFIX_WEIGHT); // The user may still be typing.
    const scores = new Map();
    for (const [term, weight] of weights) {
      if (term.endsWith("*") && scores.size) continue;
      for (const { ref, score } of index.query((query) => query.term(term, { usePipeline: false }))) {
        scores.set(ref, Math.max(scores.get(ref) ?? 0, score * weight));
      }
    }
    return scores;
  }

  return (query) => {
    const words = lunr.tokenizer(query.replace(RHYTHM, "schedule cron")).filter(lunr.stopWordFilter).map(String);
    const found = new Map();
    for (const word of words) {
      for (const [ref, score] of scoresOf(word)) {
        const { sum, count } = found.get(ref) ?? { sum: 0, count: 0 };
        // The root keeps one word from outweighing the others.
        found.set(ref, { sum: sum + Math.sqrt(score), count: count + 1 });
      }
    }
    const phrase = phraseOf(query);
    const ranked = [...found].map(([ref, { sum, count }]) => {
      const section = sections[ref];
      let score = sum;
      if (LISTS.test(section.location)) score *= LIST_WEIGHT;
      if (GUIDES.test(section.location)) score *= GUIDE_WEIGHT;
      if (section.title === query.trim()) score *= 1.5; // An exact name, such as `start_run`.
      if (count === words.length) score *= phraseWeight(section, phrase);
      return { section, score };
    });
    return ranked.sort((a, b) => b.score - a.score).map(({ section }) => section);
  };
}
