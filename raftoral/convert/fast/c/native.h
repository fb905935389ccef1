/* The optional module `_native`, which writes, reads and copies a value in one pass each.
 *
 * It decides nothing about types. It follows the plans that `plans.py` describes, and passes every part that is not
 * usual to a Python function, the *delegate*. Only the delegate calls the application's code.
 *
 * Ownership: a returned object is a new reference, and arguments are borrowed, unless a comment says otherwise. A plan
 * consists of tuples and outlives the pass, so its parts are borrowed. The delegate, a finalizer or another thread may
 * change any list or dict of the application, so their items are never borrowed across a call.
 */
#ifndef RAFTORAL_NATIVE_H
#define RAFTORAL_NATIVE_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdbool.h>

/* Raise it, here and in `native.py`, whenever plans or functions change. An outdated build is then not used. */
enum { PLAN_FORMAT = 2 };

/* The kinds of MessagePack items. A plan names its scalars by a sum of those up to ITEM_TIME. */
enum {
    ITEM_NONE = 1,
    ITEM_BOOL = 2,
    ITEM_INT = 4,
    ITEM_FLOAT = 8,
    ITEM_STR = 16,
    ITEM_BYTES = 32,
    ITEM_TIME = 64,
    ITEM_ARRAY = 128,
    ITEM_MAP = 256,
    ITEM_OTHER = 512,
};

/* The constants of `plans.py`, and the fields of its `Plan`, `Member` and `RecordPlan`. */
enum { CALL, LIST, TUPLE, MAP, RECORD, BY_VALUE, BY_ID, KEEP, TEXT, DECIMAL };
enum { STORED, PLAIN, SHORT, FULL };
enum { PLAN_SCALARS, PLAN_MEMBERS, PLAN_CONVERT };
enum {
    MEMBER_HOW,
    MEMBER_CONVERT,
    MEMBER_PREFIX,
    MEMBER_ITEMS,
    MEMBER_FIELDS,
    MEMBER_REQUIRED,
    MEMBER_RECORD,
    MEMBER_CHOICES,
    MEMBER_MODE,
};
enum {
    RECORD_KIND,
    RECORD_KEYS,
    RECORD_PACKED_KEYS,
    RECORD_HEAD,
    RECORD_DEFAULTS,
    RECORD_SORTED,
    RECORD_KEY_SET,
    RECORD_TEMPLATE,
    RECORD_SLOTS,
    RECORD_IS_MODEL,
    RECORD_IS_OPEN,
};
enum { SLOT_FIELDS_SET, SLOT_EXTRA, SLOT_PRIVATE };

/* The marks of a field, and the first item of a tagged value; see `tagged.py` and `wire.py`. */
enum { IMPLIED = 1, UNSET = 2 };
#define TAGGED "\xd4\x06\x00"
enum { DECIMAL_EXTENSION = 1, TIME_EXTENSION = 4 };

/* Deeper and longer values go to the delegate, so that Python alone applies the limits of a value. */
enum { DEPTH_MAX = 56, ITEMS_MAX = 100000, DECIMAL_LENGTH_MAX = 34 };

/* What a function returns unless it returns an object. With FAILED, an exception is set. With UNUSUAL, the part is
 * for the delegate. A function that returns an object says the same by NULL without an exception. */
typedef enum { FAILED = -1, DONE = 0, UNUSUAL = 1 } Status;

/* Return from the calling function unless `call` is DONE. That function must own no reference. */
#define TRY(call)                \
    do {                         \
        Status status_ = (call); \
        if (status_ != DONE)     \
            return status_;      \
    } while (0)

#define AT PyTuple_GET_ITEM

static inline long number_at(PyObject *tuple, Py_ssize_t position) {
    return PyLong_AsLong(AT(tuple, position));
}

/* plans.c */
Status decline(void);
Status decline_as_too_large(void);
PyObject *member_of(PyObject *members, PyObject *value);
PyObject *plan_of_entry(PyObject *member, PyObject *key);
Status check_required_keys(PyObject *member, PyObject *map);

/* records.c */
enum { INLINE_ENTRIES = 16 };

typedef struct {
    PyObject *key; /* Owned; NULL for a field. */
    PyObject *value; /* Owned. */
    const char *text; /* The UTF-8 of `key`, which owns it. */
    Py_ssize_t size;
    int mark;
} Entry;

/* The entries of a dict, or the fields of an object. */
typedef struct {
    Entry *entries;
    Py_ssize_t count;
    PyObject *fields_set; /* Owned; NULL except for a model. */
    Entry inline_entries[INLINE_ENTRIES];
} Row;

Status import_records(void);
Status open_row(Row *row, Py_ssize_t capacity);
void close_row(Row *row);
Status take_apart(PyObject *record, PyObject *value, Row *row);
Status require_empty_slot(PyObject *record, Py_ssize_t slot, PyObject *model);
PyObject *build(PyObject *record, Row *row);

/* Steals both references. */
static inline Entry *add_entry(Row *row, PyObject *key, PyObject *value) {
    Entry *entry = &row->entries[row->count];
    *entry = (Entry){.key = key, .value = value};
    row->count++;
    return entry;
}

/* times.c */
Status import_times(void);
Status millis_of(PyObject *value, int64_t *millis);
PyObject *time_of(int64_t millis);

/* write.c, read.c and copy.c */
PyObject *native_write(PyObject *module, PyObject *arguments);
PyObject *native_read(PyObject *module, PyObject *arguments);
PyObject *native_copy(PyObject *module, PyObject *arguments);
PyObject *native_count(PyObject *module, PyObject *data);
PyObject *native_contains(PyObject *module, PyObject *arguments);

#endif
