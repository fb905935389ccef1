/* Takes apart and builds objects, as `records.py` does. */
#include "native.h"

/* Both live as long as the process. */
static PyObject *object_new;
static PyObject *dict_name;

Status import_records(void) {
    object_new = PyObject_GetAttrString((PyObject *)&PyBaseObject_Type, "__new__");
    dict_name = object_new ? PyUnicode_InternFromString("__dict__") : NULL;
    return dict_name ? DONE : FAILED;
}

/* The caller must close the row, also after a failure. */
Status open_row(Row *row, Py_ssize_t capacity) {
    row->count = 0;
    row->fields_set = NULL;
    row->entries = capacity <= INLINE_ENTRIES ? row->inline_entries : PyMem_New(Entry, capacity);
    if (row->entries)
        return DONE;
    PyErr_NoMemory();
    return FAILED;
}

void close_row(Row *row) {
    for (Py_ssize_t at = 0; at < row->count; at++) {
        Py_XDECREF(row->entries[at].key);
        Py_DECREF(row->entries[at].value);
    }
    Py_XDECREF(row->fields_set);
    if (row->entries != row->inline_entries)
        PyMem_Free(row->entries);
}

static PyObject *get_slot(PyObject *record, Py_ssize_t slot, PyObject *value) {
    PyObject *descriptor = AT(AT(record, RECORD_SLOTS), slot);
    return Py_TYPE(descriptor)->tp_descr_get(descriptor, value, AT(record, RECORD_KIND));
}

static Status set_slot(PyObject *record, Py_ssize_t slot, PyObject *value, PyObject *item) {
    PyObject *descriptor = AT(AT(record, RECORD_SLOTS), slot);
    return Py_TYPE(descriptor)->tp_descr_set(descriptor, value, item) < 0 ? FAILED : DONE;
}

/* A model with extras, or with a dict for private attributes, is UNUSUAL. */
Status require_empty_slot(PyObject *record, Py_ssize_t slot, PyObject *model) {
    PyObject *item = get_slot(record, slot, model);
    if (!item)
        return FAILED;
    bool has_no_extras = slot == SLOT_EXTRA && PyDict_CheckExact(item) && PyDict_GET_SIZE(item) == 0;
    bool is_empty = item == Py_None || has_no_extras;
    Py_DECREF(item);
    return is_empty ? DONE : UNUSUAL;
}

static Status take_slots(PyObject *record, PyObject *value, Row *row) {
    while (row->count < PyTuple_GET_SIZE(AT(record, RECORD_KEYS))) {
        PyObject *item = get_slot(record, row->count, value);
        if (!item) {
            PyErr_Clear(); /* The slot is empty. */
            return UNUSUAL;
        }
        add_entry(row, NULL, item);
    }
    return DONE;
}

/* Nothing here runs Python code, so `attributes` cannot change meanwhile. */
static Status take_attributes(PyObject *keys, PyObject *attributes, Row *row) {
    if (!PyDict_CheckExact(attributes) || PyDict_GET_SIZE(attributes) != PyTuple_GET_SIZE(keys))
        return UNUSUAL;
    Py_ssize_t position = 0;
    PyObject *key;
    PyObject *item;
    while (PyDict_Next(attributes, &position, &key, &item)) {
        PyObject *expected = AT(keys, row->count);
        if (key != expected && (!PyUnicode_CheckExact(key) || PyUnicode_Compare(key, expected) != 0))
            return UNUSUAL;
        add_entry(row, NULL, Py_NewRef(item));
    }
    return DONE;
}

/* Open a row with an object's fields. An object that holds anything but exactly its fields is UNUSUAL. */
Status take_apart(PyObject *record, PyObject *value, Row *row) {
    PyObject *keys = AT(record, RECORD_KEYS);
    TRY(open_row(row, PyTuple_GET_SIZE(keys)));
    if (AT(record, RECORD_TEMPLATE) == Py_None)
        return take_slots(record, value, row);
    if (AT(record, RECORD_IS_MODEL) == Py_True) {
        TRY(require_empty_slot(record, SLOT_EXTRA, value));
        row->fields_set = get_slot(record, SLOT_FIELDS_SET, value);
        if (!row->fields_set)
            return FAILED;
        if (!PySet_CheckExact(row->fields_set))
            return UNUSUAL;
    }
    PyObject *attributes = PyObject_GenericGetDict(value, NULL);
    if (!attributes)
        return FAILED;
    Status status = take_attributes(keys, attributes, row);
    Py_DECREF(attributes);
    return status;
}

static Status fill_slots(PyObject *record, PyObject *value, Row *row) {
    for (Py_ssize_t at = 0; at < row->count; at++)
        TRY(set_slot(record, at, value, row->entries[at].value));
    return DONE;
}

static Status fill_attributes(PyObject *record, PyObject *value, Row *row) {
    PyObject *attributes = PyDict_Copy(AT(record, RECORD_TEMPLATE));
    if (!attributes)
        return FAILED;
    int result = 0;
    for (Py_ssize_t at = 0; result == 0 && at < row->count; at++)
        result = PyDict_SetItem(attributes, AT(AT(record, RECORD_KEYS), at), row->entries[at].value);
    /* In Python 3.13.0, attribute access ignores a dict that `PyObject_GenericSetDict` has set. */
    if (result == 0)
        result = PyObject_GenericSetAttr(value, dict_name, attributes);
    Py_DECREF(attributes);
    return result < 0 ? FAILED : DONE;
}

static Status fill_model(PyObject *record, PyObject *model, Row *row) {
    TRY(set_slot(record, SLOT_FIELDS_SET, model, row->fields_set));
    TRY(set_slot(record, SLOT_PRIVATE, model, Py_None));
    PyObject *extras = AT(record, RECORD_IS_OPEN) == Py_True ? PyDict_New() : Py_NewRef(Py_None);
    if (!extras)
        return FAILED;
    Status status = set_slot(record, SLOT_EXTRA, model, extras);
    Py_DECREF(extras);
    return status;
}

/* Return an object with the fields of a full row. A model shares the row's `fields_set`. */
PyObject *build(PyObject *record, Row *row) {
    PyObject *value = PyObject_CallOneArg(object_new, AT(record, RECORD_KIND));
    if (!value)
        return NULL;
    bool has_slots = AT(record, RECORD_TEMPLATE) == Py_None;
    Status status = has_slots ? fill_slots(record, value, row) : fill_attributes(record, value, row);
    if (status == DONE && AT(record, RECORD_IS_MODEL) == Py_True)
        status = fill_model(record, value, row);
    if (status != DONE)
        Py_CLEAR(value);
    return value;
}
